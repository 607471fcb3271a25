//! Strict reader of streams that represents the oldest peers. It extends the simulator's reader of
//! datagrams, which lists the rules. Every message that the library writes must pass.

use memberlist::sim::go_sidecar::FieldType::{Address, Bool, Bytes, Name, Number, Text, Versions};
use memberlist::sim::go_sidecar::{DecodedMap, FieldSchema, Result, decompress, validate_message};

const PUSH_PULL: FieldSchema = &[
    ("ClusterName", Text(255)),
    ("Join", Bool),
    ("Nodes", Number(65_536)),
    ("UserStateLen", Number(20 << 20)),
];
const PUSH_NODE: FieldSchema = &[
    ("Addr", Address),
    ("Incarnation", Number(u32::MAX)),
    ("Meta", Bytes(512)),
    ("Name", Name),
    ("Port", Number(65_535)),
    ("State", Number(2)),
    ("Vsn", Versions),
];
const USER: FieldSchema = &[("UserMsgLen", Number(20 << 20))];
const ERROR: FieldSchema = &[("Error", Text(usize::MAX))];

/// Checks that a stream may be sent to members of `cluster`.
///
/// # Errors
/// The violated rule.
pub fn check_stream(stream: &[u8], cluster: &str) -> Result<()> {
    let message = decompress(stream)?;
    let (type_id, mut rest) = message.split_first().ok_or("empty stream")?;
    let mut read = |fields| DecodedMap::read(&mut rest, fields, cluster);
    let declared = match type_id {
        0 | 2 => return validate_message(&message, cluster),
        6 => {
            let header = read(PUSH_PULL)?;
            for _ in 0..header.number_field("Nodes").unwrap_or_default() {
                let node = read(PUSH_NODE)?;
                if node.number_field("State") == Some(0)
                    && node.number_field("Incarnation") == Some(0)
                {
                    return Err("alive at incarnation 0".to_owned());
                }
            }
            header.number_field("UserStateLen")
        }
        8 => read(USER)?.number_field("UserMsgLen"),
        13 => read(ERROR).map(|_| Some(0))?,
        other => return Err(format!("stream of type {other}")),
    };
    if declared != u32::try_from(rest.len()).ok() {
        return Err(format!("{} bytes declared as {declared:?}", rest.len()));
    }
    Ok(())
}
