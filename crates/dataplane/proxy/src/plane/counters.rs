//! Counters of the data planes. They are read on demand, whereas status reports are published by
//! each data plane's control loop.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use routes::Routes;

use crate::{
    calls::{CallCounterReadContext, CallCountsSample},
    traffic::Traffic,
};

/// Provides the call and traffic counters of one data plane.
pub trait PlaneCounters: Debug + Send + Sync {
    /// Adds the data plane's per-endpoint counters to `traffic`. Must complete within 2 s. A data
    /// plane whose status already contains these counters need not implement this.
    fn add_traffic<'a>(
        &'a self,
        _routes: &'a Routes,
        _traffic: &'a mut Traffic,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Returns the calls since the last reading, or an error message. Must complete within 2 s.
    /// Only one task may call this, since each call is returned only once.
    fn take_call_counts<'a>(
        &'a self,
        context: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>>;
}
