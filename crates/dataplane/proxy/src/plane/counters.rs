//! Counters of the data planes. They are read on demand, whereas status reports are published by
//! each data plane's control loop.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use routes::Routes;

use crate::{
    calls::{CallSample, CounterReadContext},
    traffic::Traffic,
};

/// Provides the call and traffic counters of one data plane.
pub trait Counters: Debug + Send + Sync {
    /// Adds the data plane's per-endpoint counters to the traffic, within 2 s. Not needed for
    /// counters that its status already contains.
    fn add_traffic<'a>(
        &'a self,
        _routes: &'a Routes,
        _traffic: &'a mut Traffic,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Returns the calls since the last reading, or an error message, within 2 s. There must be
    /// only one reader.
    fn take_calls<'a>(
        &'a self,
        context: CounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallSample, String>>;
}
