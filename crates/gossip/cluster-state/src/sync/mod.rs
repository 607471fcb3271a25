//! Synchronisation of catalogs between agents: the messages, and the times of state exchanges.
//! Pure.

pub mod anti_entropy;
pub mod catalog_fetch;
pub mod initial_sync;
pub mod message;
pub mod new_member_sync;
pub mod pages;
pub mod short_status_message;
pub mod sync_scheduler;
