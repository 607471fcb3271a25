//! Aligned columns. Pure.

use super::{text::printable, wrap::columns};

/// Placeholder of an empty cell, so that programs that split at blanks find every column.
const EMPTY: &str = "-";
/// Blanks between columns.
const GAP: usize = 2;

/// Rows below a heading; cells are made printable here, so that no caller can forget it.
#[derive(Debug)]
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new<'a>(heading: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            rows: vec![heading.into_iter().map(str::to_owned).collect()],
        }
    }

    /// Adds a row, with a cell for each heading.
    pub(super) fn row(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        let cells = cells.into_iter().map(|cell| match cell.as_ref() {
            "" => EMPTY.to_owned(),
            cell => printable(cell),
        });
        self.rows.push(cells.collect());
    }

    pub(super) fn has_rows(&self) -> bool {
        self.rows.len() > 1
    }

    /// Formats the heading and the rows, one line each if they fit into `width`. Otherwise columns without any value
    /// are left out, and the values of those that still do not fit follow below their row, each after its heading.
    pub(super) fn lines(&self, width: usize) -> Vec<String> {
        let headings = &self.rows[0];
        let cells = |column: usize| self.rows.iter().map(move |row| row[column].as_str());
        let widest = |column| cells(column).map(columns).max().unwrap_or_default();
        let widths: Vec<usize> = (0..headings.len()).map(widest).collect();
        let fit = |visible: &[usize]| {
            let needed: usize = visible.iter().map(|column| widths[*column] + GAP).sum();
            needed - GAP <= width
        };
        let mut visible: Vec<usize> = (0..headings.len()).collect();
        if !fit(&visible) {
            visible.retain(|column| *column == 0 || cells(*column).skip(1).any(has_value));
        }
        let aligned = (2..=visible.len()).rfind(|count| fit(&visible[..*count]));
        let (aligned, folded) = visible.split_at(aligned.unwrap_or(1));
        let mut lines = Vec::new();
        for (index, row) in self.rows.iter().enumerate() {
            let padding = |column: usize| " ".repeat(widths[column] + GAP - columns(&row[column]));
            let padded = |&column: &usize| row[column].clone() + &padding(column);
            let line: String = aligned.iter().map(padded).collect();
            lines.push(line.trim_end().to_owned());
            let mut below: Vec<String> = Vec::new();
            for &column in folded
                .iter()
                .filter(|at| index > 0 && has_value(&row[**at]))
            {
                let value = format!("{}: {}", headings[column].to_lowercase(), row[column]);
                match below.last_mut() {
                    Some(line) if columns(line) + GAP + columns(&value) <= width => {
                        line.push_str(&format!("; {value}"));
                    }
                    _ => below.push(format!("    {value}")),
                }
            }
            lines.append(&mut below);
        }
        lines
    }
}

fn has_value(cell: &str) -> bool {
    cell != EMPTY && cell != "0"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_cells_escaped() {
        let mut table = Table::new(["NAME", "PORT"]);
        table.row(["a", "80"]);
        table.row(["red\u{1b}[31m", ""]);
        let expected = r"NAME           PORT|a              80|red\u{1b}[31m  -";
        assert_eq!(table.lines(usize::MAX).join("|"), expected);
    }

    #[test]
    fn wide_table_drops_empty_columns_then_folds() {
        let mut table = Table::new(["NAME", "GONE", "MODE", "REASON"]);
        table.row(["web", "0", "http", "status 503"]);
        table.row(["db", "0", "tcp", ""]);
        let texts = [28, 27, 21, 1].map(|width| table.lines(width).join("|"));
        expect_test::expect![[r#"
            NAME  GONE  MODE  REASON|web   0     http  status 503|db    0     tcp   -
            NAME  MODE  REASON|web   http  status 503|db    tcp   -
            NAME  MODE|web   http|    reason: status 503|db    tcp
            NAME|web|    mode: http|    reason: status 503|db|    mode: tcp"#]]
        .assert_eq(&texts.join("\n"));
    }
}
