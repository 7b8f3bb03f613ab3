// Names and titles of the dashboard's tabs, as in `TABS` of `rustray/_dashboard/feed.py`.

export const TABS: readonly (readonly [string, string])[] = [
  ['overview', 'Overview'],
  ['tasks', 'Tasks'],
  ['curves', 'Curves'],
  ['errors', 'Errors'],
  ['nodes', 'Nodes'],
  ['cluster', 'Cluster']
];
