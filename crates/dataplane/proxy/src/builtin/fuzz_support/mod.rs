//! Inputs and connections for the bodies of the fuzz targets: see [`super::fuzz`].

pub(super) mod input;
pub(super) mod scripted_peer;
