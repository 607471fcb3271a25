//! The part of a long list that fits a terminal. No I/O.

use super::keyboard::ScrollKey;

/// Content of a screen, in lines that fit its width.
#[derive(Debug, Default)]
pub(crate) struct ScreenFrame {
    /// Header lines, which do not scroll.
    pub(crate) head: Vec<String>,
    /// Rows that scroll, each of one or more lines.
    pub(crate) rows: Vec<Vec<String>>,
}

/// The scroll position, kept across successive frames.
#[derive(Debug, Default)]
pub(crate) struct Viewport {
    first: usize,
    /// Number of rows shown in the last frame.
    visible_row_count: usize,
}

impl Viewport {
    /// Moves the scroll position. The next frame clamps it to the rows that exist then.
    pub(crate) fn scroll(&mut self, scroll: ScrollKey) {
        self.first = match scroll {
            ScrollKey::Up => self.first.saturating_sub(1),
            ScrollKey::Down => self.first.saturating_add(1),
            ScrollKey::PageUp => self.first.saturating_sub(self.visible_row_count),
            ScrollKey::PageDown => self.first.saturating_add(self.visible_row_count),
            ScrollKey::Home => 0,
            ScrollKey::End => usize::MAX,
        };
    }

    /// Returns the part of the frame that fits into `height` lines. If some rows are hidden, the
    /// last line says so.
    pub(crate) fn visible_lines(&mut self, frame: ScreenFrame, height: usize) -> Vec<String> {
        let ScreenFrame { head, rows } = frame;
        if head.len() + rows.iter().map(Vec::len).sum::<usize>() <= height {
            self.first = 0;
            return [head, rows.concat()].concat();
        }
        let mut lines = truncate_header(head, height / 2);
        let lines_available = height.saturating_sub(lines.len() + 1);
        let last_page = rows
            .len()
            .saturating_sub(rows_that_fit(rows.iter().rev(), lines_available));
        self.first = self.first.min(last_page);
        let rest = &rows[self.first..];
        self.visible_row_count = rows_that_fit(rest.iter(), lines_available).min(rest.len());
        lines.extend(
            rest[..self.visible_row_count]
                .iter()
                .flatten()
                .take(lines_available)
                .cloned(),
        );
        let (first, last, all) = (
            self.first + 1,
            self.first + self.visible_row_count,
            rows.len(),
        );
        lines.push(format!(
            "rows {first} to {last} of {all}   ↑ ↓ space: scroll"
        ));
        lines
    }
}

/// Returns the number of rows that fit into `lines_available` lines. The result is at least one, so
/// that the user can scroll past a row that is taller than the screen.
fn rows_that_fit<'a>(
    rows: impl Iterator<Item = &'a Vec<String>>,
    mut lines_available: usize,
) -> usize {
    let mut count = 0;
    for row in rows {
        let Some(rest) = lines_available.checked_sub(row.len()) else {
            break;
        };
        lines_available = rest;
        count += 1;
    }
    count.max(1)
}

/// Truncates the header if it would leave no space for the rows. The header's last line is always
/// kept, because it has the column headings.
fn truncate_header(mut head: Vec<String>, height: usize) -> Vec<String> {
    if head.len() > height.max(3) {
        let cut = height.max(3) - 2..head.len() - 1;
        let notice = format!("({} more lines need a taller window)", cut.len());
        head.splice(cut, [notice]);
    }
    head
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn frame(head: &str, rows: &[&str]) -> ScreenFrame {
        let lines = |text: &str| text.chars().map(String::from).collect();
        ScreenFrame {
            head: lines(head),
            rows: rows.iter().map(|row| lines(row)).collect(),
        }
    }

    #[test]
    fn every_row_can_be_reached_and_missing_ones_are_announced() {
        let mut viewport = Viewport::default();
        let rows = ["a", "bB", "c", "d", "e", "fF"];
        let scrolls = [
            ScrollKey::Up,
            ScrollKey::PageDown,
            ScrollKey::End,
            ScrollKey::Down,
            ScrollKey::Up,
            ScrollKey::Home,
        ];
        let drawings = scrolls.map(|scroll| {
            viewport.scroll(scroll);
            viewport.visible_lines(frame("H", &rows), 5).join("|")
        });
        expect![[r#"
            H|a|b|B|rows 1 to 2 of 6   ↑ ↓ space: scroll
            H|c|d|e|rows 3 to 5 of 6   ↑ ↓ space: scroll
            H|e|f|F|rows 5 to 6 of 6   ↑ ↓ space: scroll
            H|e|f|F|rows 5 to 6 of 6   ↑ ↓ space: scroll
            H|d|e|rows 4 to 5 of 6   ↑ ↓ space: scroll
            H|a|b|B|rows 1 to 2 of 6   ↑ ↓ space: scroll"#]]
        .assert_eq(&drawings.join("\n"));
        assert_eq!(
            viewport.visible_lines(frame("H", &rows), 9).concat(),
            "HabBcdefF"
        );
    }

    #[test]
    fn long_head_leaves_room_for_rows() {
        let lines = Viewport::default().visible_lines(frame("1234567H", &["a", "b", "c", "d"]), 8);
        let expected = "1|2|(5 more lines need a taller window)|H|a|b|c|rows 1 to 3 of 4";
        assert!(lines.join("|").starts_with(expected), "{lines:?}");
    }

    #[test]
    fn tiny_terminal_causes_no_panic() {
        for height in 0..4 {
            for rows in [&[][..], &["aA", "b"]] {
                let lines = Viewport::default().visible_lines(frame("12345", rows), height);
                assert_eq!(lines[0], "1");
            }
        }
    }
}
