//! Obsolete line folding: response headers that continue on indented lines, which nginx sends if a
//! configured value has line breaks. A proxy has to join the lines or reject the response (RFC
//! 9112, 5.2). No I/O.

use crate::builtin::http::{head_error::HeadError, header_fields::HeaderKind};

/// Replaces the line breaks within header fields by spaces, in place, so that no offset changes.
/// `section` begins with the first field and may be incomplete. Bytes after the empty line that
/// ends the head are left alone.
///
/// # Errors
/// When a header that determines the body's length is folded, since the sender and the proxy might
/// then disagree on where the body ends.
pub(super) fn unfold_header_lines(section: &mut [u8]) -> Result<(), HeadError> {
    let (mut start, mut is_continued) = (0, false);
    while let Some(length) = section[start..].iter().position(|byte| *byte == b'\n') {
        let next = start + length + 1;
        let line = &section[start..start + length];
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line.is_empty() {
            break;
        }
        let is_folded = matches!(section.get(next), Some(b' ' | b'\t'));
        if is_folded {
            let name = line.split(|byte| *byte == b':').next().unwrap_or(line);
            match HeaderKind::from_name(name.trim_ascii()) {
                HeaderKind::ContentLength if !is_continued => return Err(HeadError::Length),
                HeaderKind::TransferEncoding if !is_continued => return Err(HeadError::Coding),
                _ => {}
            }
            let end = start + line.len();
            section[end..next].fill(b' ');
        }
        (start, is_continued) = (next, is_folded);
    }
    Ok(())
}
