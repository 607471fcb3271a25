//! Formats text tables with aligned columns. No I/O.

use super::{text::escape_for_terminal, wrap::display_width};

/// Placeholder for an empty cell, so that scripts that split on whitespace find every column.
const EMPTY_CELL: &str = "-";
/// Number of spaces between columns.
const COLUMN_GAP: usize = 2;

/// A text table with a heading row. It escapes control characters in every cell, so that no caller
/// can forget to.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    /// All column indices, in the order in which they get space in a narrow terminal.
    priority: Vec<usize>,
}

impl Table {
    pub(crate) fn new<'a>(heading: impl IntoIterator<Item = &'a str>) -> Self {
        let heading = Vec::from_iter(heading.into_iter().map(str::to_owned));
        Self {
            priority: (0..heading.len()).collect(),
            rows: vec![heading],
        }
    }

    /// Gives the columns with these headings first claim to space in a narrow terminal. By default,
    /// columns get space from left to right.
    pub(crate) fn prioritise_columns(&mut self, headings: &[&str]) {
        self.priority.sort_by_key(|column| {
            let heading = &self.rows[0][*column];
            let position = headings.iter().position(|preferred| preferred == heading);
            position.unwrap_or(headings.len())
        });
    }

    /// Adds a row, with a cell for each heading.
    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        let cells = cells.into_iter().map(|cell| match cell.as_ref() {
            "" => EMPTY_CELL.to_owned(),
            cell => escape_for_terminal(cell),
        });
        self.rows.push(cells.collect());
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.rows.len() > 1
    }

    /// Formats the heading and the rows, one line each if they fit into `width`. If they do not
    /// fit, empty columns are left out first. Columns that still do not fit are moved below their
    /// row, with each value preceded by its heading.
    pub(crate) fn format_lines(&self, width: usize) -> Vec<String> {
        self.lines_by_row(width).concat()
    }

    /// Like [`Table::format_lines`], but keeps the lines of each row together. The first row is the
    /// heading.
    pub(crate) fn lines_by_row(&self, width: usize) -> Vec<Vec<String>> {
        let widest = |column| {
            self.column_cells(column)
                .map(display_width)
                .max()
                .unwrap_or_default()
        };
        let widths = Vec::from_iter((0..self.priority.len()).map(widest));
        let (aligned, folded) = self.split_columns(&widths, width);
        let mut rows = Vec::new();
        for (index, row) in self.rows.iter().enumerate() {
            let mut line = String::new();
            for &column in &aligned {
                line.push_str(&row[column]);
                line.push_str(
                    &" ".repeat(widths[column] + COLUMN_GAP - display_width(&row[column])),
                );
            }
            let mut lines = vec![line.trim_end().to_owned()];
            if index > 0 {
                lines.extend(self.overflow_column_lines(row, &folded, width));
            }
            rows.push(lines);
        }
        rows
    }

    /// Returns the indexes of the columns that fit on a row's line, and of the columns that must
    /// move below it. Both lists are in left-to-right order.
    fn split_columns(&self, widths: &[usize], width: usize) -> (Vec<usize>, Vec<usize>) {
        let fit = |visible: &[usize]| {
            let needed: usize = visible
                .iter()
                .map(|column| widths[*column] + COLUMN_GAP)
                .sum();
            needed - COLUMN_GAP <= width
        };
        let mut aligned = self.priority.clone();
        if !fit(&aligned) {
            aligned.retain(|column| {
                *column == 0
                    || self
                        .column_cells(*column)
                        .skip(1)
                        .any(is_neither_empty_nor_zero)
            });
        }
        let count = (2..=aligned.len()).rfind(|count| fit(&aligned[..*count]));
        let mut folded = aligned.split_off(count.unwrap_or(1));
        aligned.sort_unstable();
        folded.sort_unstable();
        (aligned, folded)
    }

    /// Formats the cells of `row` that do not fit on its line, each preceded by its heading.
    /// `folded` holds the indices of their columns.
    fn overflow_column_lines(&self, row: &[String], folded: &[usize], width: usize) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        for &column in folded
            .iter()
            .filter(|column| is_neither_empty_nor_zero(&row[**column]))
        {
            let value = format!("{}: {}", self.rows[0][column].to_lowercase(), row[column]);
            match lines.last_mut() {
                Some(line) if display_width(line) + COLUMN_GAP + display_width(&value) <= width => {
                    line.push_str(&format!("; {value}"));
                }
                _ => lines.push(format!("    {value}")),
            }
        }
        lines
    }

    fn column_cells(&self, column: usize) -> impl Iterator<Item = &str> {
        self.rows.iter().map(move |row| row[column].as_str())
    }
}

fn is_neither_empty_nor_zero(cell: &str) -> bool {
    cell != EMPTY_CELL && cell != "0"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_cells_escaped() {
        let mut table = Table::new(["NAME", "PORT"]);
        table.add_row(["a", "80"]);
        table.add_row(["red\u{1b}[31m", ""]);
        let expected = r"NAME           PORT|a              80|red\u{1b}[31m  -";
        assert_eq!(table.format_lines(usize::MAX).join("|"), expected);
    }

    #[test]
    fn wide_table_drops_empty_columns_then_folds() {
        let mut table = Table::new(["NAME", "GONE", "MODE", "REASON"]);
        table.add_row(["web", "0", "http", "status 503"]);
        table.add_row(["db", "0", "tcp", ""]);
        let texts = [28, 27, 21, 1].map(|width| table.format_lines(width).join("|"));
        expect_test::expect![[r#"
            NAME  GONE  MODE  REASON|web   0     http  status 503|db    0     tcp   -
            NAME  MODE  REASON|web   http  status 503|db    tcp   -
            NAME  MODE|web   http|    reason: status 503|db    tcp
            NAME|web|    mode: http|    reason: status 503|db|    mode: tcp"#]]
        .assert_eq(&texts.join("\n"));
    }
}
