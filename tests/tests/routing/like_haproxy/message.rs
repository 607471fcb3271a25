//! A parser of HTTP/1 messages for the client and the origin.

use std::io::{self, BufRead};

/// Headers that proxies add or rewrite in both directions.
const OF_PROXIES: [&str; 4] = ["via", "connection", "transfer-encoding", "content-length"];

pub(super) struct Head {
    pub(super) first_line: String,
    /// Names are in lower case.
    fields: Vec<(String, String)>,
}

impl Head {
    pub(super) fn read(reader: &mut impl BufRead) -> io::Result<Self> {
        let (first_line, mut fields) = (line(reader)?, Vec::new());
        for field in section(reader)? {
            let (name, value) = field.split_once(':').ok_or(io::ErrorKind::InvalidData)?;
            fields.push((name.to_lowercase(), value.trim().to_owned()));
        }
        Ok(Self { first_line, fields })
    }

    pub(super) fn target_or_status(&self) -> &str {
        self.first_line.split(' ').nth(1).unwrap_or_default()
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        let field = self.fields.iter().find(|field| field.0 == name);
        field.map(|(_, value)| value.as_str())
    }

    /// Sorted fields that are neither `ignored` nor [`OF_PROXIES`].
    pub(super) fn fields_without(&self, ignored: &[&str]) -> Vec<(String, String)> {
        let mut fields = self.fields.clone();
        fields.retain(|(name, _)| !OF_PROXIES.iter().chain(ignored).any(|other| other == name));
        fields.sort();
        fields
    }

    /// Reads body and trailers. Returns `None` if the head has neither a length nor chunks.
    pub(super) fn read_body(
        &self,
        reader: &mut impl BufRead,
    ) -> io::Result<Option<(String, Vec<String>)>> {
        if self.field("transfer-encoding").is_none() {
            let length = self.field("content-length");
            let body = length.map(|length| Ok((exactly(reader, length, 10)?, Vec::new())));
            return body.transpose();
        }
        let mut body = String::new();
        loop {
            let size = line(reader)?;
            match exactly(reader, &size, 16)? {
                chunk if chunk.is_empty() => return Ok(Some((body, section(reader)?))),
                chunk => body += &chunk,
            }
            line(reader)?;
        }
    }
}

/// Reads as many bytes as the digits of `length` give.
fn exactly(reader: &mut impl BufRead, length: &str, radix: u32) -> io::Result<String> {
    let mut bytes = vec![0; usize::from_str_radix(length, radix).map_err(io::Error::other)?];
    reader.read_exact(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads lines up to an empty one.
fn section(reader: &mut impl BufRead) -> io::Result<Vec<String>> {
    let lines = std::iter::repeat_with(|| line(reader));
    let is_empty = |line: &io::Result<String>| line.as_ref().is_ok_and(String::is_empty);
    lines.take_while(|line| !is_empty(line)).collect()
}

fn line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    if reader.read_until(b'\n', &mut line)? == 0 {
        return Err(io::Error::other("end of the connection"));
    }
    let line = String::from_utf8_lossy(&line);
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
