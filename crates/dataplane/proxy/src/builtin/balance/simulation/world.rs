//! Clients and instances in virtual time. [`super::run`] puts a proxy between them.

use std::ops::Range;

use super::super::entry::{CallKind, Role};

/// All times are in seconds.
#[derive(Debug, Clone)]
pub(super) struct World {
    pub(super) instances: Vec<Instance>,
    pub(super) kind: CallKind,
    /// The calls are spread over this many hosts, each with a proxy of its own.
    pub(super) hosts: usize,
    /// Whether every other request has a body, so that it must not be repeated.
    pub(super) has_uploads: bool,
    pub(super) calls_per_second: f64,
    /// Whether arrivals and service times are exponentially distributed, and not constant.
    pub(super) is_random: bool,
    /// Clients give up after this time. The instance still does their work.
    pub(super) patience: f64,
    /// Every call whose number is a multiple of this has this error at once, at any instance.
    pub(super) bad_calls: Option<(usize, Error)>,
    /// When the instances behave as [`Instance::sick`].
    pub(super) fault: Range<f64>,
    /// How long a call goes on after its answer has begun.
    pub(super) stream_time: f64,
    pub(super) end: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Instance {
    pub(super) role: Role,
    /// Number of calls that it works on at a time. The others wait in order.
    pub(super) workers: usize,
    pub(super) well: Behaviour,
    pub(super) sick: Behaviour,
    /// Its first call takes this much longer. That falls evenly over its first calls.
    pub(super) cold_delay: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Behaviour {
    pub(super) latency: f64,
    pub(super) error_rate: f64,
    pub(super) error_latency: f64,
    pub(super) error: Error,
    /// Whether an error comes only at the end of a stream that has begun well.
    pub(super) fails_late: bool,
}

/// A way in which an instance fails to serve a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Error {
    Status(u16),
    GrpcStatus(u16),
    /// It closes the connection.
    Closes,
    /// It refuses the connection.
    Refuses,
    /// It stops in the middle of a body whose length it has announced.
    Stalls,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Ours,
    RoundRobin,
}

/// One call, as its client saw it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) began: f64,
    /// The instance of its first attempt.
    pub(super) instance: usize,
    pub(super) took: f64,
    pub(super) has_failed: bool,
    pub(super) has_body: bool,
    /// The number of times that an instance has received it.
    pub(super) deliveries: u8,
}

impl World {
    /// Returns the errors of a call before and after its response head, and the mean time of its
    /// work.
    pub(super) fn response(
        &self,
        at: usize,
        call: usize,
        second: f64,
        luck: f64,
    ) -> (Option<Error>, Option<Error>, f64) {
        let Instance { well, sick, .. } = self.instances[at];
        let behaviour = match self.fault.contains(&second) {
            true => sick,
            false => well,
        };
        let error = (luck < behaviour.error_rate).then_some(behaviour.error);
        match (self.bad_calls, error) {
            (Some((period, error)), _) if call.is_multiple_of(period) => (Some(error), None, 0.0),
            (_, Some(Error::Refuses)) => (error, None, 0.0),
            (_, None | Some(Error::Stalls)) => (None, error, behaviour.latency),
            _ if behaviour.fails_late => (None, error, behaviour.latency),
            _ => (error, None, behaviour.error_latency),
        }
    }
}
