//! Number of clients that the proxy serves at a time, derived from its file descriptors.
//!
//! Each client needs two descriptors: one for its own connection and one for the endpoint. A
//! semaphore permit reserves both before the client is served; clients without a permit wait. An
//! HTTP/2 client needs one permit for each endpoint connection that it uses concurrently.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Descriptors reserved for the runtime, the logs and the control socket.
const RESERVED_DESCRIPTORS: usize = 32;
/// One in this many descriptors is set aside for splice pipes, and as many again for idle
/// connections to endpoints.
const RESERVED_FD_DIVISOR: usize = 16;
/// The proxy counts as nearly full when at most one in this many client permits is free. Idle UDP
/// sessions are then evicted early.
const NEARLY_FULL_DIVISOR: usize = 8;
/// At most one in this many permits may be used for additional connections of HTTP/2 clients.
const H2_EXTRA_PERMIT_DIVISOR: usize = 2;

/// Maximum number of splice pipes for a process with this descriptor limit. A pipe takes two
/// descriptors.
#[cfg(target_os = "linux")]
pub(in crate::builtin) fn splice_pipes_max(descriptors: usize) -> usize {
    descriptors / RESERVED_FD_DIVISOR / 2
}

/// Maximum number of idle tunnel connections in each direction. They count against the share of
/// descriptors for idle connections.
pub(in crate::builtin) fn idle_tunnels_max(descriptors: usize) -> usize {
    descriptors / RESERVED_FD_DIVISOR / 2
}

/// Returns the maximum number of concurrent inbound tunnel handshakes for this file descriptor
/// limit. For comparison, each peer host starts up to 64 handshakes at once, and each handshake
/// takes about 20 kB of memory.
pub(in crate::builtin) fn inbound_handshakes_max(descriptors: usize) -> usize {
    (descriptors / RESERVED_FD_DIVISOR).clamp(256, 4096)
}

/// Maximum number of clients for this descriptor limit and number of open ports. A port takes two
/// descriptors: its socket, and one accepted client that waits for a permit.
fn clients_max(descriptors: usize, ports: usize) -> usize {
    let others = RESERVED_DESCRIPTORS + 2 * (descriptors / RESERVED_FD_DIVISOR + ports);
    let left = descriptors.saturating_sub(others) / 2;
    left.max(descriptors / 8).max(1)
}

/// Semaphore that limits the number of concurrent clients to what the file descriptor limit allows.
#[derive(Debug)]
pub(in crate::builtin) struct ClientConnectionLimiter {
    pub(in crate::builtin) permits: Arc<Semaphore>,
    /// Limits how many of the `permits` are used for the additional endpoint connections of HTTP/2
    /// clients.
    extra_connections: Arc<Semaphore>,
    descriptors: usize,
    /// Configured maximum number of concurrent clients.
    configured: usize,
    /// Number of permits, including those in use.
    size: AtomicUsize,
    extra_connections_size: AtomicUsize,
}

impl ClientConnectionLimiter {
    /// Creates permits for at most `configured` clients, for a data plane that may use
    /// `descriptors` file descriptors.
    pub(in crate::builtin) fn new(descriptors: usize, configured: usize) -> Self {
        let capacity = Self {
            permits: Arc::new(Semaphore::new(0)),
            extra_connections: Arc::new(Semaphore::new(0)),
            descriptors,
            configured,
            size: AtomicUsize::new(0),
            extra_connections_size: AtomicUsize::new(0),
        };
        capacity.resize_for_open_ports(0);
        capacity
    }

    /// Resizes the semaphores for this number of open ports. Permits that are in use cannot be
    /// withdrawn now; a later call withdraws them. Only one task may call this.
    pub(in crate::builtin) fn resize_for_open_ports(&self, ports: usize) {
        let wanted = clients_max(self.descriptors, ports).min(self.configured);
        resize_semaphore(&self.permits, &self.size, wanted);
        resize_semaphore(
            &self.extra_connections,
            &self.extra_connections_size,
            wanted / H2_EXTRA_PERMIT_DIVISOR,
        );
    }

    /// Waits until an HTTP/2 client may open an additional connection to an endpoint. Such
    /// connections may take only a share of the permits, so that they cannot starve new clients.
    pub(in crate::builtin) async fn acquire_extra_endpoint_permits(
        &self,
    ) -> Option<[OwnedSemaphorePermit; 2]> {
        // Fails only if a semaphore is closed, which never happens.
        let further = self.extra_connections.clone().acquire_owned().await.ok()?;
        let permit = self.permits.clone().acquire_owned().await.ok()?;
        Some([further, permit])
    }

    /// Returns the maximum number of concurrent clients.
    pub(in crate::builtin) fn max_clients(&self) -> usize {
        self.size.load(Relaxed)
    }

    /// Returns whether few permits are free.
    pub(in crate::builtin) fn is_nearly_full(&self) -> bool {
        self.permits.available_permits() <= self.max_clients() / NEARLY_FULL_DIVISOR
    }

    /// Number of clients served now.
    pub(in crate::builtin) fn current_client_count(&self) -> usize {
        self.max_clients()
            .saturating_sub(self.permits.available_permits())
    }
}

/// Adds or removes permits until the semaphore has `wanted` in total. `size` holds the current
/// total, and is updated.
fn resize_semaphore(permits: &Semaphore, size: &AtomicUsize, wanted: usize) {
    let current = size.load(Relaxed);
    if wanted > current {
        size.store(wanted, Relaxed);
        permits.add_permits(wanted - current);
    } else {
        let withdrawn = permits.forget_permits(current - wanted);
        size.store(current - withdrawn, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_has_two_descriptors_beside_all_others() {
        for (descriptors, ports, clients) in [
            (1024, 1, 431),
            (1024, 200, 232),
            (1024, 5000, 128),
            (64, 1, 11),
            (1, 1, 1),
        ] {
            let limit = clients_max(descriptors, ports);
            assert_eq!(limit, clients, "{descriptors} {ports}");
        }
        assert!(clients_max(1 << 20, 1000) > 65_536);
        assert!(clients_max(usize::MAX, 1000) > 65_536);
    }

    #[test]
    fn permits_in_use_are_withdrawn_after_their_release() {
        let capacity = ClientConnectionLimiter::new(1024, 65_536);
        assert_eq!(
            (capacity.max_clients(), capacity.current_client_count()),
            (432, 0)
        );
        let used = capacity.permits.try_acquire_many(400).unwrap();
        capacity.resize_for_open_ports(200);
        assert_eq!(
            (capacity.max_clients(), capacity.current_client_count()),
            (400, 400)
        );
        drop(used);
        capacity.resize_for_open_ports(200);
        assert_eq!(
            (capacity.max_clients(), capacity.current_client_count()),
            (232, 0)
        );
        capacity.resize_for_open_ports(0);
        assert_eq!(capacity.permits.available_permits(), 432);
        assert_eq!(ClientConnectionLimiter::new(1024, 2).max_clients(), 2);
    }
}
