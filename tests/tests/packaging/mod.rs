//! The package, the images and the systemd unit.

mod images;
pub(crate) mod package;
mod systemd;
