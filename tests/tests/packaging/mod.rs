//! The package, the images and the systemd unit.

mod dockerfile;
mod images;
mod life_cycle;
pub(crate) mod package;
pub(crate) mod site;
mod systemd;
