//! JSON types of the Docker Engine API, as far as they are used.
//!
//! This is not the full schema: only the fields that we read are declared, each may be absent or
//! `null`, unknown enum values are kept as strings, and one undecodable container does not hide the
//! others. The shapes are those of the Docker Engine API 1.24 to 1.51 and of Podman's compatible
//! API.

mod container;
mod description;
mod event;
mod exec;
mod host_address;
mod image;
mod info;
mod inspection;
mod last_run;
mod log;
mod mount;
mod network;
mod restart_policy;
mod state;
#[cfg(test)]
mod tests;
mod volume;

pub(crate) use self::{
    container::IdResponse, event::parse_event, log::demultiplex_log, volume::VolumeListResponse,
};
pub use self::{
    container::{
        Container, ContainerListing, PublishedPort, SERVICE_PORT_LABEL_PREFIX,
        UndecodableContainer, is_image_id, parse_listing, short_id,
    },
    description::ContainerInspect,
    event::{DaemonEvent, EventAction, PLACEMENT_VOLUME_PREFIX},
    exec::ExecCommand,
    host_address::{HostAddress, without_brackets},
    image::Image,
    info::{DaemonInfo, DaemonVariant},
    inspection::{ContainerDetails, DockerHealthResult, PortBinding},
    last_run::{ContainerRunTracker, LastContainerRun},
    mount::{ContainerMount, is_anonymous_volume, is_for_logs_or_sockets, is_temporary_files_path},
    network::{IpamPool, Network},
    restart_policy::RestartPolicy,
    state::{ContainerState, HealthState},
    volume::Volume,
};
