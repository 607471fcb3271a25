//! Finds and replaces the block of lines that sidecar maintains in a file like `/etc/services`. All
//! other lines are preserved. No I/O.

use std::collections::BTreeSet;

use super::entries::PortsByName;

// The package's removal script, `packaging/postrm`, finds the block by the prefixes of these two
// lines.
const BEGIN_LINE: &str = "# BEGIN services of sidecar, which rewrites all lines up to their END";
const END_LINE: &str = "# END services of sidecar";
/// Prefix that identifies the first line of the block, in case later versions change the rest.
const BEGIN_LINE_PREFIX: &[u8] = b"# BEGIN services of sidecar";

/// Error for a services file in which the BEGIN or END line of sidecar's block is missing or
/// repeated.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is {what}; correct it by hand, because sidecar changes only its own lines")]
pub(super) struct MalformedBlock {
    line: usize,
    what: &'static str,
}

/// Content of the file before and after the block.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SurroundingContent<'a> {
    before: &'a [u8],
    after: &'a [u8],
}

impl<'a> SurroundingContent<'a> {
    /// Splits a file into the content before and after sidecar's block. The file need not have a
    /// block yet.
    pub(super) fn split_around_block(file: &'a [u8]) -> Result<Self, MalformedBlock> {
        let bad = |line, what| Err(MalformedBlock { line, what });
        // The line number of a BEGIN line whose END line has not been seen yet.
        let mut open = None;
        let (mut before, mut after, mut at) = (file, &file[..0], 0);
        for (number, line) in (1..).zip(file.split_inclusive(|byte| *byte == b'\n')) {
            if line.starts_with(BEGIN_LINE_PREFIX) {
                if before.len() < file.len() {
                    return bad(number, "a second BEGIN");
                }
                (before, open) = (&file[..at], Some(number));
            } else if line.starts_with(END_LINE.as_bytes()) {
                if open.take().is_none() {
                    return bad(number, "an END without its BEGIN");
                }
                after = &file[at + line.len()..];
            }
            at += line.len();
        }
        match open {
            Some(number) => bad(number, "a BEGIN without its END"),
            None => Ok(Self { before, after }),
        }
    }

    /// Returns the port names that lines outside the block define for a protocol.
    pub(super) fn defined_port_names(&self, protocol: &str) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for line in String::from_utf8_lossy(&self.join_around_block("")).lines() {
            let line = line.split('#').next().unwrap_or_default();
            let mut words: Vec<&str> = line.split_whitespace().collect();
            if words.len() > 1 && words.remove(1).split('/').nth(1) == Some(protocol) {
                names.extend(words.into_iter().map(str::to_owned));
            }
        }
        names
    }

    /// Returns the file with this block. All other content stays as it is, byte for byte, except
    /// that an unterminated last line gets a line end.
    pub(super) fn join_around_block(&self, block: &str) -> Vec<u8> {
        let is_open = self.before.last().is_some_and(|byte| *byte != b'\n');
        let line_end: &[u8] = if is_open { b"\n" } else { b"" };
        [self.before, line_end, block.as_bytes(), self.after].concat()
    }
}

/// Formats the block. Each name has its own line, since some programs read only 127 characters of a
/// line.
pub(super) fn format_managed_block(ports: &PortsByName) -> String {
    let line = |((name, protocol), port): (&(String, &str), &u16)| {
        format!("{name:<23} {port}/{protocol}\n")
    };
    let lines: String = ports.iter().map(line).collect();
    format!("{BEGIN_LINE}\n{lines}{END_LINE}\n")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: &str = "http\t80/tcp\twww  # WorldWideWeb\nntp 123/udp\n";

    fn ports(names: &[(&str, u16)]) -> PortsByName {
        let names = names.iter();
        names
            .map(|(name, port)| ((name.to_string(), "tcp"), *port))
            .collect()
    }

    #[test]
    fn block_is_appended_and_then_replaced_in_place() {
        let first = format_managed_block(&ports(&[("awesome-svc", 10080)]));
        let written = SurroundingContent::split_around_block(FILE.as_bytes())
            .unwrap()
            .join_around_block(&first);
        let text = String::from_utf8(written).unwrap();
        assert_eq!(
            text,
            format!("{FILE}{BEGIN_LINE}\nawesome-svc             10080/tcp\n{END_LINE}\n")
        );
        let longer = format!("{text}added\t1/tcp");
        let others = SurroundingContent::split_around_block(longer.as_bytes()).unwrap();
        let again = String::from_utf8(others.join_around_block(&format_managed_block(&ports(&[]))))
            .unwrap();
        assert_eq!(
            again,
            format!("{FILE}{BEGIN_LINE}\n{END_LINE}\nadded\t1/tcp")
        );
        let names = ["http", "www", "added"].map(str::to_owned);
        assert_eq!(others.defined_port_names("tcp"), names.into());
        assert_eq!(others.defined_port_names("udp"), ["ntp".to_owned()].into());
    }

    #[test]
    fn invalid_markers_are_reported_with_their_line() {
        let bad = |text: &str| {
            SurroundingContent::split_around_block(text.as_bytes())
                .unwrap_err()
                .to_string()
        };
        assert!(bad(&format!("a\n{BEGIN_LINE}\nb\n")).starts_with("line 2 is a BEGIN without"));
        assert!(bad(&format!("{END_LINE}\n")).starts_with("line 1 is an END without"));
        let twice = format!("{BEGIN_LINE}\n{END_LINE}\n");
        assert!(bad(&format!("{twice}{twice}")).starts_with("line 3 is a second BEGIN"));
    }

    proptest! {
        #[test]
        fn other_lines_never_change(
            before in prop::collection::vec(any::<u8>(), 0..80),
            after in prop::collection::vec(any::<u8>(), 0..80),
            name in "[a-z]{1,20}",
        ) {
            let mut file = before.clone();
            file.push(b'\n');
            let mut file = SurroundingContent::split_around_block(&file).unwrap().join_around_block(&format_managed_block(&ports(&[("x", 1)])));
            file.extend(&after);
            let changed = SurroundingContent::split_around_block(&file).unwrap().join_around_block(&format_managed_block(&ports(&[(&name, 2)])));
            let others = SurroundingContent::split_around_block(&changed).unwrap();
            prop_assert_eq!(&others.before[..before.len()], &before);
            prop_assert_eq!(others.after, &after);
            prop_assert_eq!(others.join_around_block(&format_managed_block(&ports(&[(&name, 2)]))), changed.clone());
        }
    }
}
