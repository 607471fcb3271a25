//! Guests: machines such as laptops that use services, and are no members. A guest opens all its connections itself.
//!
//! It holds a call to one member, which sends the records that its invitation allows, and then their changes. From these it
//! derives routes as an agent does, with a tunnel for every instance: to the instance's host if the guest reaches that, and
//! otherwise to the member, whose proxy leads it on. The members enforce the invitation in both: `keys::visit` for the call, and
//! the proxy for tunnels.
//!
//! | module | side | job |
//! |---|---|---|
//! | `messages` | both | the messages of the call |
//! | `feed`, `member` | member | the news for one guest; its call |
//! | `search`, `follower` | guest | calls to find a member and to test other hosts; the call that lasts |
//! | `mirror`, `ports` | guest | the received state; the local ports for it |
//! | `serving` | guest | views and status, for the proxy and the API |
//! | `forwarding` | member | the same local ports without an invitation, through the proxy of the host |

mod feed;
mod follower;
mod forwarding;
mod member;
mod messages;
mod mirror;
mod ports;
mod search;
mod serving;
#[cfg(test)]
mod tests;

pub use self::{
    follower::Follower,
    forwarding::{MemberPort, MemberService},
    member::Reception,
    ports::{GuestPort, PortState, Wish},
    search::Search,
    serving::{Board, GuestStatus, Outputs, Serving},
};
