// The names that our scripts use but do not define. Only `tsc` reads this file: see jsconfig.json.

/** The text of dashboard.css, which scripts.py puts before the scripts. */
declare const STYLE: string;

declare var Bokeh: any;
