//! The HTTP API and the webhooks.

mod access;
mod closed_host;
mod go_clients;
mod listeners;
mod secrets;
mod shapes;
mod v2;
