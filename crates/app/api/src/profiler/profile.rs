//! Encoder for the file format of `pprof` (`profile.proto`, without the fields that are not
//! needed).

use std::{
    collections::HashMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use prost::Message;

use super::{image::ExecutableImage, samples::Stack};

/// The top-level message of `profile.proto`. Strings are referenced by their index in `texts`,
/// whose first entry is empty. All other IDs begin at 1.
#[derive(Clone, PartialEq, Message)]
struct ProfileProto {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<SampleValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    mappings: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    texts: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<SampleValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
}

#[derive(Clone, PartialEq, Message)]
struct SampleValueType {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    locations: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
}

#[derive(Clone, PartialEq, Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    start: u64,
    #[prost(uint64, tag = "3")]
    end: u64,
    #[prost(uint64, tag = "4")]
    offset: u64,
    #[prost(int64, tag = "5")]
    file: i64,
    #[prost(int64, tag = "6")]
    build_id: i64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping: u64,
    #[prost(uint64, tag = "3")]
    address: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<SourceLine>,
}

#[derive(Clone, PartialEq, Message)]
struct SourceLine {
    #[prost(uint64, tag = "1")]
    function: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "3")]
    system_name: i64,
}

/// A profile under construction.
#[derive(Debug, Default)]
pub(super) struct ProfileBuilder {
    proto: ProfileProto,
    texts: HashMap<String, i64>,
    functions: HashMap<i64, u64>,
}

impl ProfileBuilder {
    /// Creates an empty profile. `frequency` is the number of samples per second of CPU time.
    pub(super) fn new(began: SystemTime, duration: Duration, frequency: u64) -> Self {
        let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        let mut profile = Self::default();
        profile.intern("");
        let mut unit = |kind, unit| SampleValueType {
            kind: profile.intern(kind),
            unit: profile.intern(unit),
        };
        let (samples, time) = (unit("samples", "count"), unit("cpu", "nanoseconds"));
        profile.proto.sample_types = vec![samples, time.clone()];
        profile.proto.period_type = Some(time);
        profile.proto.period =
            nanos(Duration::from_secs(1)) / i64::try_from(frequency).unwrap_or(1);
        profile.proto.time_nanos = nanos(began.duration_since(UNIX_EPOCH).unwrap_or_default());
        profile.proto.duration_nanos = nanos(duration);
        profile
    }

    /// Adds the stacks of a process.
    pub(super) fn add_stacks(&mut self, image: &ExecutableImage, stacks: &HashMap<Stack, u64>) {
        let mapping = self.proto.mappings.len() as u64 + 1;
        let (file, build_id) = (self.intern(&image.path), self.intern(&image.build_id));
        self.proto.mappings.push(Mapping {
            id: mapping,
            start: image.start,
            end: image.end,
            offset: image.offset,
            file,
            build_id,
            has_functions: image.has_function_names(),
        });
        let mut ids = HashMap::new();
        for (stack, count) in stacks {
            let addresses = stack.iter().enumerate().map(|(depth, address)| {
                // The outer frames hold return addresses. Subtract 1 to get an address inside the
                // call instruction.
                address.saturating_sub(u64::from(depth > 0))
            });
            let locations = addresses.map(|address| {
                let id = ids.entry(address);
                *id.or_insert_with(|| self.intern_location(image, mapping, address))
            });
            let locations = locations.collect();
            let count = i64::try_from(*count).unwrap_or(i64::MAX);
            self.proto.samples.push(Sample {
                locations,
                values: vec![count, count.saturating_mul(self.proto.period)],
            });
        }
    }

    fn intern_location(&mut self, image: &ExecutableImage, mapping: u64, address: u64) -> u64 {
        let function = image
            .function_name_at(address)
            .map(|name| self.intern_function(&name));
        let id = self.proto.locations.len() as u64 + 1;
        let is_code = (image.start..image.end).contains(&address);
        self.proto.locations.push(Location {
            id,
            // Addresses outside the executable's code, such as the vDSO, belong to no mapping.
            mapping: if is_code { mapping } else { 0 },
            address,
            lines: Vec::from_iter(function.map(|function| SourceLine { function })),
        });
        id
    }

    fn intern_function(&mut self, name: &str) -> u64 {
        let name = self.intern(name);
        *self.functions.entry(name).or_insert_with(|| {
            let id = self.proto.functions.len() as u64 + 1;
            self.proto.functions.push(Function {
                id,
                name,
                system_name: name,
            });
            id
        })
    }

    fn intern(&mut self, text: &str) -> i64 {
        if let Some(place) = self.texts.get(text) {
            return *place;
        }
        let place = self.proto.texts.len() as i64;
        self.proto.texts.push(text.to_owned());
        self.texts.insert(text.to_owned(), place);
        place
    }

    /// Encodes the profile, compressed as `pprof` expects it.
    pub(super) fn encode_gzipped(&self) -> Vec<u8> {
        crate::gzip(&self.proto.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stacks_share_locations_and_strings() {
        let mut profile = ProfileBuilder::new(UNIX_EPOCH, Duration::from_secs(1), 100);
        let stacks = HashMap::from([(vec![5, 10], 3), (vec![6, 10], 1)]);
        let image = ExecutableImage {
            path: "/bin/a".into(),
            start: 1,
            end: 100,
            ..ExecutableImage::default()
        };
        profile.add_stacks(&image, &stacks);
        let (file, texts) = (&profile.proto, &profile.proto.texts);
        assert_eq!(texts[0], "");
        assert_eq!(file.mappings[0].build_id, 0, "the same empty string");
        assert_eq!(texts[file.mappings[0].file as usize], "/bin/a");
        let mut addresses = Vec::from_iter(file.locations.iter().map(|location| location.address));
        addresses.sort_unstable();
        assert_eq!(addresses, [5, 6, 9]);
        let mut values = Vec::from_iter(file.samples.iter().map(|sample| &sample.values[..]));
        values.sort_unstable();
        assert_eq!(values, [[1, 10_000_000], [3, 30_000_000]]);
    }
}
