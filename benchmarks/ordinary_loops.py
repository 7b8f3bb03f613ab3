"""Short loops for `added_line.py`.

The first five were chosen before any measurement, as common work with iterations from 10 ms to 1 s.
The last two are shorter forms of the loops of `plain_loops.py` that gained least from the line in 0.9.0.
"""

from __future__ import annotations

from plain_loops import LOOPS, Loop


def appending(function: str, inputs: str, setup: str) -> Loop:
    """Return the loop that collects the value of a function for each input."""
    return Loop(
        setup=setup,
        plain=f"""
            values = []
            for item in {inputs}:
                values.append({function}(item))""",
        usual_joblib=f"values = Parallel(WORKERS)(delayed({function})(item) for item in {inputs})",
        joblib=f"values = sum(shares(lambda part: list(map({function}, part)), {inputs}), [])",
        result="values",
    )


ORDINARY_LOOPS = {
    "bootstrap": appending(
        "resampled_median",
        "range(240)",
        setup="""
            incomes = np.random.default_rng(0).lognormal(size=200_000)
            def resampled_median(seed):
                return np.median(np.random.default_rng(seed).choice(incomes, len(incomes)))""",
    ),
    "csv_files": appending(
        "daily_peak",
        "paths",
        setup="""
            table = pd.DataFrame(np.random.default_rng(0).random((70_000, 3)).round(4), columns=list("xyz"))
            text = table.assign(day=table.index // 1000).to_csv(index=False)
            paths = [Path(f"station_{number}.csv") for number in range(80)]
            for path in paths:
                path.write_text(text)
            def daily_peak(path):
                return pd.read_csv(path).groupby("day").x.max().mean()""",
    ),
    "spots": appending(
        "count_spots",
        "images",
        setup="""
            images = list(np.random.default_rng(0).random((24, 360, 360), np.float32))
            def count_spots(image):
                return scipy.ndimage.label(scipy.ndimage.median_filter(image, 5) > 0.7)[1]""",
    ),
    "ode": appending(
        "amplitude",
        "dampings",
        setup="""
            dampings = np.linspace(1, 3, 8)
            def amplitude(damping):
                def oscillator(t, y):
                    return y[1], damping * (1 - y[0] ** 2) * y[1] - y[0]
                return scipy.integrate.solve_ivp(oscillator, (0, 250), [1, 0], rtol=1e-6).y[0].max()""",
    ),
    "forests": appending(
        "accuracy",
        "[8, 10, 12, 14]",
        setup="""
            X, y = sklearn.datasets.load_digits(return_X_y=True)
            def accuracy(depth):
                forest = sklearn.ensemble.RandomForestClassifier(30, max_depth=depth, random_state=0)
                return sklearn.model_selection.cross_val_score(forest, X, y).mean()""",
    ),
    "small_groups": LOOPS["groupby"]._replace(
        setup=LOOPS["groupby"].setup.replace("420_000", "140_000"),
        usual_joblib="""
            groups = df.groupby("station")
            trends = dict(zip(groups.groups, Parallel(WORKERS)(delayed(trend)(group) for _, group in groups)))""",
    ),
    "short_texts": LOOPS["generator"]._replace(
        setup=LOOPS["generator"].setup.replace("90_000", "30_000"),
        usual_joblib="total = sum(Parallel(WORKERS)(delayed(complexity)(text) for _, text in reads()))",
    ),
}
