//! Protocol between the agent and a lock container. A lock container holds the lock that keeps a
//! Compose job, such as a migration, from running on two hosts at once. Each connection carries one
//! request and one reply.
//!
//! The protocol uses a Unix socket of the same type, and in the same directory, as the socket for
//! [stand-ins](super::stand_in). A lock container's image is not replaced when the agent is
//! upgraded, so every later agent version has to accept these messages.
//!
//! A stand-in that has received its stop signal uses the same protocol to ask whether it may exit.

use std::{fmt, io, path::Path, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
};

use super::{stand_in, unix_socket::is_own_user_or_root};

/// File name of the socket on which the agent accepts requests for job locks. It is in the
/// directory that stand-ins mount.
pub const JOB_LOCK_SOCKET_NAME: &str = "locks.sock";
/// Maximum length of a message, in bytes. Enough for a request that names a few hundred services.
const MESSAGE_BYTES_MAX: usize = 32 << 10;

/// A request for the lock that keeps a Compose job from running on two hosts at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobLockRequest {
    /// The job's name, such as `shop/migrate`.
    pub job: String,
    /// The services that the job depends on.
    pub dependencies: Vec<String>,
}

/// A request to the agent. It comes either from the container that holds a Compose job's lock, or
/// from a stand-in (a placeholder container that carries a service's name).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerRequest {
    Lock(JobLockRequest),
    /// A stand-in asks whether it may exit.
    MayExit {
        service: String,
        /// Time since the stand-in received its stop signal. The agent does not use it.
        waited: Duration,
    },
}

/// Reply of the agent, with a text for the user.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum AgentReply {
    /// The request is granted: the job may start, or the stand-in may exit.
    #[display("granted {_0}")]
    Granted(String),
    /// The request is denied. For a job, another host holds its lock. For a stand-in that wants to
    /// exit, a client still needs it.
    #[display("held {_0}")]
    Held(String),
    /// The agent cannot tell whether another host holds the lock.
    #[display("failed {_0}")]
    Failed(String),
}

impl JobLockRequest {
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.strip_prefix("lock ")?.split(' ').map(str::to_owned);
        Some(Self {
            job: words.next()?,
            dependencies: words.collect(),
        })
    }
}

impl ContainerRequest {
    fn parse(text: &str) -> Option<Self> {
        let Some(rest) = text.strip_prefix("end ") else {
            return JobLockRequest::parse(text).map(Self::Lock);
        };
        let mut words = rest.split(' ');
        Some(Self::MayExit {
            service: words.next()?.to_owned(),
            waited: Duration::from_millis(words.next()?.parse().ok()?),
        })
    }

    /// Sends this query to the agent whose socket is in `directory`, and returns the reply.
    pub async fn send(&self, directory: &Path) -> io::Result<AgentReply> {
        let mut agent = stand_in::connect_at(&directory.join(JOB_LOCK_SOCKET_NAME))?;
        agent.write_all(self.to_string().as_bytes()).await?;
        receive_message(&mut agent, AgentReply::parse).await
    }

    /// Reads the query from a newly accepted connection. Rejects the query unless the peer runs as
    /// root or as the agent's user.
    pub async fn receive(container: &mut UnixStream) -> io::Result<Self> {
        let request = receive_message(container, Self::parse).await?;
        let user = container.peer_cred()?.uid();
        if !is_own_user_or_root(user) {
            let reason = format!("user {user} of the host is neither root nor the agent's user");
            AgentReply::Failed(reason).send(container).await?;
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(request)
    }
}

impl fmt::Display for ContainerRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lock(request) => request.fmt(f),
            Self::MayExit { service, waited } => write!(f, "end {service} {}", waited.as_millis()),
        }
    }
}

impl fmt::Display for JobLockRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lock {}", self.job)?;
        let mut dependencies = self.dependencies.iter();
        dependencies.try_for_each(|service| write!(f, " {service}"))
    }
}

impl AgentReply {
    fn parse(text: &str) -> Option<Self> {
        let (kind, text) = text.split_once(' ')?;
        match kind {
            "granted" => Some(Self::Granted(text.to_owned())),
            "held" => Some(Self::Held(text.to_owned())),
            "failed" => Some(Self::Failed(text.to_owned())),
            _ => None,
        }
    }

    pub async fn send(&self, container: &mut UnixStream) -> io::Result<()> {
        container.write_all(self.to_string().as_bytes()).await
    }
}

/// Listens on the agent's lock socket in `directory`.
pub fn listen(directory: &Path) -> io::Result<UnixListener> {
    stand_in::listen_on_socket_file(directory, JOB_LOCK_SOCKET_NAME)
}

async fn receive_message<T>(peer: &mut UnixStream, parse: fn(&str) -> Option<T>) -> io::Result<T> {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX];
    match peer.read(&mut buffer).await? {
        0 => Err(io::Error::other("it has closed the connection")),
        length => parse(&String::from_utf8_lossy(&buffer[..length]))
            .ok_or_else(|| io::Error::other("its message is of another version")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_messages_are_read_and_written() {
        for text in ["lock shop/migrate", "lock shop/migrate shop/db shop/redis"] {
            let request = JobLockRequest::parse(text).unwrap();
            assert_eq!(request.job, "shop/migrate");
            assert_eq!(request.to_string(), text);
        }
        for text in ["lock shop/migrate", "end shop/db 1500"] {
            assert_eq!(ContainerRequest::parse(text).unwrap().to_string(), text);
        }
        for text in ["granted a b", "held a b", "failed a b"] {
            assert_eq!(AgentReply::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(AgentReply::parse("later a b"), None);
    }
}
