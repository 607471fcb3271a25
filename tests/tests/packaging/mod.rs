//! The package, the images and the systemd unit.

mod images;
mod life_cycle;
pub(crate) mod package;
mod site;
mod systemd;
