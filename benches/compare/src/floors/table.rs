//! The rows of the result: a measured value against its reference, and the verdict on their ratio.

use serde::Serialize;

/// The required ratio and the target. If the target is the greater, higher ratios are better.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Bounds {
    required: Option<f64>,
    target: f64,
}

/// A floor that must be met.
pub(crate) fn required(required: f64, target: f64) -> Bounds {
    Bounds {
        required: Some(required),
        target,
    }
}

/// A ratio that should be at most `target`.
pub(crate) fn target(target: f64) -> Bounds {
    Bounds { required: None, target }
}

/// One ratio.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Row {
    name: String,
    measured: f64,
    reference: Option<f64>,
    bounds: Bounds,
}

impl Row {
    pub(crate) fn new(
        name: impl Into<String>,
        measured: f64,
        reference: impl Into<Option<f64>>,
        bounds: Bounds,
    ) -> Row {
        Row {
            name: name.into(),
            measured,
            reference: reference.into(),
            bounds,
        }
    }

    fn ratio(&self) -> Option<f64> {
        self.reference.map(|reference| self.measured / reference)
    }

    fn meets(&self, bound: f64) -> bool {
        let is_higher_better = self
            .bounds
            .required
            .is_some_and(|required| self.bounds.target > required);
        self.ratio().is_some_and(|ratio| {
            if is_higher_better {
                ratio >= bound
            } else {
                ratio <= bound
            }
        })
    }

    pub(crate) fn is_missed(&self) -> bool {
        self.reference.is_some() && self.bounds.required.is_some_and(|required| !self.meets(required))
    }

    fn verdict(&self) -> &'static str {
        match self.bounds.required {
            _ if self.reference.is_none() => "no reference",
            _ if self.meets(self.bounds.target) => "target met",
            _ if self.is_missed() => "MISSED",
            Some(_) => "met",
            None => "target missed",
        }
    }
}

/// For each name, the run with the median ratio.
pub(crate) fn medians(rows: &[Row]) -> Vec<Row> {
    let mut medians: Vec<Row> = Vec::new();
    for row in rows {
        if medians.iter().all(|median| median.name != row.name) {
            let mut runs: Vec<&Row> = rows.iter().filter(|run| run.name == row.name).collect();
            let key = |run: &Row| run.ratio().unwrap_or(run.measured);
            runs.sort_by(|a, b| key(a).total_cmp(&key(b)));
            medians.push(runs[runs.len() / 2].clone());
        }
    }
    medians
}

/// The rows as a Markdown table.
pub(crate) fn text(rows: &[Row]) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::ASCII_MARKDOWN);
    table.set_header([
        "Floor",
        "Measured",
        "Reference",
        "Ratio",
        "Required",
        "Target",
        "Verdict",
    ]);
    let number = |number: Option<f64>| match number {
        Some(number) if number >= 100.0 => format!("{number:.0}"),
        Some(number) if number > 0.0 && number < 0.01 => format!("{number:.4}"),
        Some(number) if number < 0.1 => format!("{number:.3}"),
        Some(number) => format!("{number:.2}"),
        None => String::new(),
    };
    for row in rows {
        let Bounds { required, target } = row.bounds;
        let numbers = [Some(row.measured), row.reference, row.ratio(), required, Some(target)].map(number);
        let cells = [row.name.clone()].into_iter().chain(numbers);
        table.add_row(cells.chain([row.verdict().to_owned()]).collect::<Vec<_>>());
    }
    table.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_follow_the_direction_of_the_bounds() {
        let verdict = |measured: f64, bounds| Row::new("r", measured, 10.0, bounds).verdict();
        let expected = ["target met", "met", "MISSED", "MISSED"];
        assert_eq!(
            [12.0, 20.0, 21.0, f64::NAN].map(|m| verdict(m, required(2.0, 1.3))),
            expected
        );
        assert_eq!(
            [9.0, 4.0, 3.0, f64::NAN].map(|m| verdict(m, required(0.4, 0.8))),
            expected
        );
        assert_eq!(verdict(12.0, target(1.15)), "target missed");
        let alone = Row::new("r", 1.0, None, required(0.7, 0.4));
        assert_eq!((alone.verdict(), alone.is_missed()), ("no reference", false));
    }

    #[test]
    fn the_median_run_of_each_floor_is_reported() {
        let runs = [("a", 9.0), ("b", 7.0), ("a", 1.0), ("a", 2.0)];
        let rows = runs.map(|(name, measured)| Row::new(name, measured, 1.0, target(1.0)));
        let measured: Vec<f64> = medians(&rows).iter().map(|row| row.measured).collect();
        assert_eq!(measured, [2.0, 7.0]);
    }
}
