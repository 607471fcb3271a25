//! Instances that are drained and replaced, by hand or by a scheduler.

mod drain;
mod mesos;
mod schedulers;
mod under_load;
mod wait;
