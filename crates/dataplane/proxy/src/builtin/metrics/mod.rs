//! Counters that connections and requests update. Ports and endpoints own their counters, and the
//! counters hold no references to them.

pub(super) mod call;
pub(super) mod call_meter;
pub(super) mod port_counters;
#[cfg_attr(not(any(test, target_os = "linux")), expect(dead_code))]
pub(super) mod refusals;
pub(super) mod requests;
