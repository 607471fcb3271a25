//! The lab of the black-box tests: hosts, a Docker daemon, agents and scripted services, all real.
//!
//! A host is a network namespace with an address on a bridge and a host name of its own. Its programs are the shipped
//! binary, `dockerd`, `serf` or a socket of the test. The lab does not depend on the agent's code: it uses only its
//! environment, ports and log, as `docs` and the API describe them.
//!
//! The lab never skips a test. A missing requirement (root, `ip`, a daemon) is a panic that names
//! the remedy, because a black-box test that is skipped silently proves nothing.

#![cfg(target_os = "linux")]

mod agent;
pub mod backend;
mod binary;
mod browser;
pub mod caller;
mod compose;
mod control_group;
mod daemon;
mod deploys;
mod documentation;
mod echo;
mod envoy;
mod events;
mod failure_mode;
pub mod faults;
mod firewalld;
mod gate;
mod grpc;
mod haproxy;
mod hook;
mod host;
mod http;
mod image;
mod json;
mod kubernetes;
mod lab;
mod laptop;
mod leftovers;
mod legacy;
mod load;
mod name_server;
mod process;
mod profile;
mod prometheus;
pub mod protocols;
mod reader;
pub mod record_up;
mod recording;
mod relay;
mod release;
mod responder;
pub mod sequences;
mod serf;
mod service_manager;
mod shop;
pub mod spread;
mod status;
mod tls;
mod tools;
mod traffic;
pub mod usage;
mod wait;

pub use agent::{API_PORT, Agent, AgentBuilder, GOSSIP_PORT, Instance, PROXY_IP, Route, Status};
pub use binary::{builds, minimal_sidecar, sidecar, stripped};
pub use browser::{Browser, Key};
pub use compose::{ProjectDirectory, newest_compose, plugin_directory, stable_compose};
pub use daemon::{DockerDaemon, IMAGE};
pub use deploys::{Deploys, Round};
pub use documentation::{Block, Note, Page, project_root};
pub use echo::{echo, upgrade, websocket_echo};
pub use envoy::{Bootstrap, Envoy, envoy_status};
pub use events::{Event, EventStream};
pub use failure_mode::FailureMode;
pub use firewalld::Firewalld;
pub use grpc::{GrpcHealth, Serving};
pub use haproxy::{Haproxy, haproxy_status, haproxy_target};
pub use hook::{Hook, HookRequest};
pub use host::{CONNECT_TIMEOUT, Host};
pub use http::{Request, Response, Stream};
pub use image::Image;
pub use json::Json;
pub use kubernetes::{Backup, Cut, Fault, KubeApi, KubePod, manifest};
pub use lab::{Lab, PacketFilter};
pub use laptop::Laptop;
pub use legacy::{
    Judgement, LegacyExecutor, LegacyPeer, LegacyPort, LegacyReceiver, LegacyRecord, Timing,
};
pub use load::{under_load, under_load_from};
pub use name_server::NameServer;
pub use process::{Exit, Process};
pub use profile::Profile;
pub use prometheus::{Alert, Prometheus};
pub use reader::DocRunner;
pub use recording::PacketCapture;
pub use relay::Relay;
pub use release::Release;
pub use responder::{MockResponse, Responder};
pub use serf::Serf;
pub use service_manager::ServiceManager;
pub use shop::{Line, Shop};
pub use status::StatusReport;
pub use tls::Identity;
pub use tools::{postgres_programs, require};
pub use traffic::{Failure, Report, Traffic};
pub use wait::{POLL, WAIT_TIMEOUT, eventually, throughout};
