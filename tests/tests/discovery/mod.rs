//! The sources of instances: Docker, Kubernetes and the static file.

mod docker_churn;
mod docker_labels;
mod docker_lifecycle;
mod docker_outage;
mod docker_tls;
mod kubernetes;
mod static_file;
mod static_names;
mod two_hosts_docker;
pub(crate) mod unpublished_ports;
