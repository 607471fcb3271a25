//! Guests: machines such as laptops that use services, without being members. A guest opens all its
//! connections itself.
//!
//! A guest keeps a connection to one member. The member sends the service records that the guest's
//! invitation allows, and then their changes. The guest derives routes from them as an agent does.
//!
//! The guest reaches every instance through a tunnel. The tunnel goes to the instance's host if the
//! guest can connect to it. Otherwise it goes to the member, whose proxy forwards the traffic.
//! Members enforce the invitation on both paths: `keys::guest_connection` checks the connection,
//! and the proxy checks the tunnels.
//!
//! | module | side | job |
//! |---|---|---|
//! | `messages` | both | the messages of the connection |
//! | `delta_encoder`, `server` | member | the updates for one guest; its connection |
//! | `search`, `subscriber` | guest | short connections to find a member and to test other hosts; the long-lived connection |
//! | `mirror`, `ports` | guest | the received state; the local ports for it |
//! | `serving` | guest | views and status, for the proxy and the API |
//! | `forwarding` | member | the same local ports without an invitation, through the proxy of the host |

mod delta_encoder;
mod forwarding;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod messages;
mod mirror;
mod ports;
mod search;
mod server;
mod serving;
mod subscriber;
#[cfg(test)]
mod tests;

pub use self::{
    forwarding::{ForwardablePort, ForwardableService},
    ports::{GuestPort, PortForward, PortState},
    search::MemberSearch,
    server::{GUEST_CONNECTIONS_MAX, GuestServer},
    serving::{GuestOutputChannels, GuestPublisher, GuestStatus, GuestStatusReader},
    subscriber::CatalogSubscriber,
};
