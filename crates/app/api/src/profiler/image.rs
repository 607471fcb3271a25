//! The executable of a process: its memory mapping, and its function names unless it is stripped.

use std::{
    fs::{self, File},
    io::{self, Read as _},
};

use object::{Object as _, ObjectSegment as _, ObjectSymbol as _, SymbolKind};

/// Largest executable that is read for its function names, in bytes.
const EXECUTABLE_BYTES_MAX: u64 = 1 << 30;

/// An executable as it is mapped into a process.
#[derive(Debug, Default)]
pub(super) struct ExecutableImage {
    /// Path of the executable file.
    pub(super) path: String,
    /// The executable's build ID in hexadecimal; may be empty. Tools use it to find a copy of the
    /// executable that has symbols.
    pub(super) build_id: String,
    /// Address range of the executable's code.
    pub(super) start: u64,
    pub(super) end: u64,
    /// Offset of the code range in the file.
    pub(super) offset: u64,
    /// Start address, end address and name of each function, sorted; empty until
    /// `read_function_names`.
    pub(super) functions: Vec<(u64, u64, String)>,
}

impl ExecutableImage {
    /// Returns the executable of a process, and its open file.
    pub(super) fn from_pid(process: u32) -> io::Result<(Self, File)> {
        let program = format!("/proc/{process}/exe");
        let path = fs::read_link(&program)?.display().to_string();
        let maps = fs::read_to_string(format!("/proc/{process}/maps"))?;
        let code = maps
            .lines()
            .find_map(|line| parse_code_mapping(line, &path));
        let (start, end, offset) = code.unwrap_or_default();
        let image = Self {
            path,
            start,
            end,
            offset,
            ..Self::default()
        };
        Ok((image, File::open(program)?))
    }

    /// Reads the function names from the executable's file. There are none if its format is
    /// unknown.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(super) fn read_function_names(&mut self, file: &File) -> io::Result<()> {
        let mut bytes = Vec::new();
        file.take(EXECUTABLE_BYTES_MAX).read_to_end(&mut bytes)?;
        let Ok(file) = object::File::parse(&*bytes) else {
            return Ok(());
        };
        if let Ok(Some(id)) = file.build_id() {
            self.build_id = data_encoding::HEXLOWER.encode(id);
        }
        // Mappings consist of whole pages, and may therefore include a part of the neighbouring
        // segments.
        let mapped = self.offset..self.offset + (self.end - self.start);
        let code = file.segments().max_by_key(|segment| {
            let (offset, size) = segment.file_range();
            let end = mapped.end.min(offset + size);
            end.saturating_sub(mapped.start.max(offset))
        });
        let Some(code) = code else {
            return Ok(());
        };
        // Relocates symbols from addresses in the file to addresses in the process.
        let begin = self.start + code.file_range().0 - self.offset;
        let moved = begin.wrapping_sub(code.address());
        let symbols = file
            .symbols()
            .filter(|symbol| symbol.kind() == SymbolKind::Text);
        self.functions = symbols
            .filter_map(|symbol| {
                let begin = symbol.address().wrapping_add(moved);
                Some((begin, begin + symbol.size(), symbol.name().ok()?.to_owned()))
            })
            .collect();
        self.functions.sort_unstable();
        Ok(())
    }

    /// Returns the demangled name of the function at an address.
    pub(super) fn function_name_at(&self, address: u64) -> Option<String> {
        let after = self
            .functions
            .partition_point(|function| function.0 <= address);
        let (_, end, name) = self.functions.get(after.checked_sub(1)?)?;
        (address < *end).then(|| format!("{:#}", rustc_demangle::demangle(name)))
    }

    /// Returns `true` if function names are available.
    pub(super) fn has_function_names(&self) -> bool {
        !self.functions.is_empty()
    }
}

/// Parses a line of `/proc/PID/maps`; returns start, end and offset if it maps this executable's
/// code.
fn parse_code_mapping(line: &str, path: &str) -> Option<(u64, u64, u64)> {
    let mut fields = line.split_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let is_code = fields.next()?.contains('x') && line.contains(path);
    let number = |text| u64::from_str_radix(text, 16).ok();
    let offset = fields.next()?;
    is_code.then_some((number(start)?, number(end)?, number(offset)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_mapping_is_parsed() {
        let line = "7f97-7f98 r-xp 00060000 fe:00 1003   /usr/bin/sidecar";
        let mapping = Some((0x7f97, 0x7f98, 0x60000));
        assert_eq!(parse_code_mapping(line, "/usr/bin/sidecar"), mapping);
        assert_eq!(parse_code_mapping(line, "/usr/bin/other"), None);
        assert_eq!(
            parse_code_mapping(&line.replace("r-xp", "r--p"), "/usr/bin/sidecar"),
            None
        );
    }

    #[test]
    fn addresses_between_functions_have_no_name() {
        let image = ExecutableImage {
            functions: vec![(10, 20, "a".into()), (30, 40, "b".into())],
            ..ExecutableImage::default()
        };
        let names = [9, 10, 19, 20, 39, 40].map(|address| image.function_name_at(address));
        let names = names.each_ref().map(Option::as_deref);
        assert_eq!(names, [None, Some("a"), Some("a"), None, Some("b"), None]);
    }
}
