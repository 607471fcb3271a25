//! The package, the images and the systemd unit.

mod images;
mod package;
mod systemd;
