//! Tables that compare the first candidate with the others.

/// A row for each figure, in the order in which they first occur, and a column for each candidate.
#[derive(Debug)]
pub(super) struct Table {
    candidates: Vec<&'static str>,
    /// The values of a figure, for each candidate.
    rows: Vec<(String, Vec<Vec<f64>>)>,
}

impl Table {
    pub(super) fn new(candidates: impl IntoIterator<Item = &'static str>) -> Self {
        Self {
            candidates: Vec::from_iter(candidates),
            rows: Vec::new(),
        }
    }

    /// A table whose candidates are the programs.
    pub(super) fn of_builds() -> Self {
        Self::new(blackbox::builds().into_iter().map(|(name, _)| name))
    }

    /// Adds a value to a cell. All candidates need one for each figure.
    pub(super) fn add(&mut self, figure: &str, candidate: usize, value: f64) {
        let known = self.rows.iter().position(|(name, _)| name == figure);
        let row = known.unwrap_or_else(|| {
            let cells = vec![Vec::new(); self.candidates.len()];
            self.rows.push((figure.to_owned(), cells));
            self.rows.len() - 1
        });
        self.rows[row].1[candidate].push(value);
    }

    /// Each further candidate is followed by the ratio of the first one's median to its own.
    pub(super) fn print(&self, title: &str) {
        let (first, others) = self.candidates.split_first().unwrap();
        let headings = String::from_iter(others.iter().map(|name| format!(" {name} | ratio |")));
        println!("\n{title}\n\n| figure | {first} |{headings}");
        println!("|---|--:|{}", "--:|--:|".repeat(others.len()));
        for (figure, cells) in &self.rows {
            let (first, others) = cells.split_first().unwrap();
            let others = String::from_iter(others.iter().map(|values| {
                let ratio = percentile(first, 50) / percentile(values, 50);
                let ratio = if ratio.is_finite() {
                    format!("{ratio:.2}")
                } else {
                    "–".to_owned()
                };
                format!(" {} | {ratio} |", with_spread(values))
            }));
            println!("| {figure} | {} |{others}", with_spread(first));
        }
    }
}

/// The least value that this percentage of the values does not exceed.
pub(super) fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() * percent).div_ceil(100).max(1) - 1]
}

/// The median with the least and the largest value: `1.21 (1.18–1.25)`.
pub(super) fn with_spread(values: &[f64]) -> String {
    let [median, least, largest] = [50, 0, 100].map(|percent| percentile(values, percent));
    let digits = match median {
        100.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    match values {
        [_] => format!("{median:.digits$}"),
        _ => format!("{median:.digits$} ({least:.digits$}–{largest:.digits$})"),
    }
}
