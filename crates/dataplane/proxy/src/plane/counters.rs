//! Counters of the data planes. They are read on demand and outside of the loop, unlike the reports.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use routes::Routes;

use crate::{
    calls::{Reading, Readout},
    traffic::Traffic,
};

/// Source of the counts of one data plane.
pub trait Counters: Debug + Send + Sync {
    /// Adds its counters by endpoint to the traffic, within 2 s. Those that a status contains need no reading.
    fn count<'a>(&'a self, _routes: &'a Routes, _traffic: &'a mut Traffic) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Returns its calls since the last reading, or the reason why it cannot, within 2 s. It has one reader.
    fn take_calls<'a>(&'a self, reading: Reading<'a>) -> BoxFuture<'a, Result<Readout, String>>;
}
