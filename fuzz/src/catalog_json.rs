//! Fuzz target for records and states in the JSON of peers and clients.

use catalog::{InstanceRecord, json};

/// Reads `input` as a record, as a state and as a list of records.
pub fn run(input: &[u8]) {
    check_record(&json::decode_record(input));
    for records in [
        json::decode_state_records(input),
        json::decode_records(input),
    ] {
        match records {
            Ok(records) => records.iter().for_each(check_record),
            Err(error) => check_error(&error),
        }
    }
}

fn check_record(record: &Result<InstanceRecord, json::DecodeError>) {
    match record {
        Ok(service) => reads_back(service),
        Err(error) => check_error(error),
    }
}

fn reads_back(service: &InstanceRecord) {
    let text = json::encode_record(service);
    let again = json::decode_record(text.as_bytes());
    assert_eq!(again.as_ref().ok(), Some(service), "{text}: {again:?}");
}

fn check_error(error: &json::DecodeError) {
    let text = error.to_string();
    assert!(text.len() < 4096, "{text}");
}
