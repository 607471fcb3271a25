//! Counters that are updated as connections and requests are served. Each port and endpoint owns
//! its counters. The counters hold no references back to their owners.

pub(super) mod call;
pub(super) mod call_meter;
pub(super) mod port_counters;
#[cfg_attr(not(any(test, target_os = "linux")), expect(dead_code))]
pub(super) mod refusals;
pub(super) mod requests;
