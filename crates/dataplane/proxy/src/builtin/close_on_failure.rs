//! Closes open connections that must no longer be used:
//! - to failed instances of services with the label `OnUnhealthy=close`,
//! - to addresses that such instances no longer have,
//! - to a former data home (the host that held a stateful service's data).
//!
//! A connection can outlive its endpoint's entry in the route, and in tcp mode even its port. The
//! close signals are therefore stored here, per instance or per data home.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use routes::Routes;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::upstream::Upstream;
use crate::lock;

/// How long an HTTP request in flight may continue after its instance has changed its address. New
/// requests already go to the new address. Without this delay, requests would fail when a DNS name
/// with rotating addresses first returns another one.
const ADDRESS_CHANGE_GRACE: Duration = Duration::from_secs(15);

/// The signals that close open connections to a failed instance, to an instance's former address,
/// or to a host that no longer has the service's data.
#[derive(Debug, Default)]
pub(super) struct ConnectionCloseSignals {
    /// The signals that close connections, keyed by a hash of the instance or host. There is one
    /// for each instance in [`Routes::retained_instances`] (those of services with
    /// `OnUnhealthy=close`). There is also one for each host in [`Routes::homes`] (those that hold
    /// a stateful service's data).
    signals: Mutex<BTreeMap<u64, CancellationToken>>,
    /// Addresses that instances no longer have: see [`Routes::former_addresses`].
    former_tx: watch::Sender<Arc<BTreeSet<(u64, IpAddr)>>>,
}

/// Future that completes when a connection has to close. It never completes for a service that has
/// neither `OnUnhealthy=close` nor a data home.
pub(super) struct ConnectionCloseFuture<'a>(Option<Pin<Box<dyn Future<Output = ()> + Send + 'a>>>);

impl ConnectionCloseSignals {
    /// Creates close signals for new instances and data homes. Must be called before the first
    /// connection to them.
    pub(super) fn create_missing(&self, routes: &Routes) {
        let mut signals = lock(&self.signals);
        for token in routes.retained_instances.iter().chain(&*routes.homes) {
            signals.entry(*token).or_default();
        }
    }

    /// Closes the connections that these routes no longer allow. The routes must already be
    /// applied, so that reconnecting clients reach another instance.
    pub(super) fn close_disallowed(&self, routes: &Routes) {
        self.former_tx.send_if_modified(|former| {
            std::mem::replace(former, routes.former_addresses.clone()) != *former
        });
        let lasts =
            |token: &u64| routes.retained_instances.contains(token) || routes.homes.contains(token);
        let ended = Vec::from_iter(lock(&self.signals).extract_if(.., |token, _| !lasts(token)));
        if ended.is_empty() {
            return;
        }
        // Keep the connections of an instance that is still in the routes. Such an instance has not
        // failed: its signal was removed only because it no longer has the `OnUnhealthy` label.
        let routed = routes.routed_instance_hashes();
        for (_, signal) in ended.iter().filter(|(token, _)| !routed.contains(token)) {
            signal.cancel();
        }
    }

    /// Closes all connections that have a close signal, except those to the hosts in `homes`, which
    /// still hold their service's data. A replaced proxy worker calls this, because it gets no
    /// further route updates.
    pub(super) fn close_except_homes(&self, homes: Arc<BTreeSet<u64>>) {
        self.close_disallowed(&Routes {
            homes,
            ..Routes::default()
        });
    }

    /// Completes when a relayed connection has to close. This also works for a connection that was
    /// opened before its service got the label `OnUnhealthy`.
    pub(super) async fn wait_until_must_close(&self, upstream: &Upstream) {
        upstream.got_close_key.cancelled().await;
        self.signal_with_grace(upstream, Duration::ZERO).await;
    }

    /// Returns a future that completes when an HTTP request to `upstream` has to be aborted.
    pub(super) fn abort_signal_for_request<'a>(
        &'a self,
        upstream: &'a Upstream,
    ) -> ConnectionCloseFuture<'a> {
        self.signal_with_grace(upstream, ADDRESS_CHANGE_GRACE)
    }

    /// Returns a future that completes when connections to `upstream` have to close. If its
    /// instance moves to another address, the connections may stay open for `grace` longer.
    fn signal_with_grace<'a>(
        &'a self,
        upstream: &'a Upstream,
        grace: Duration,
    ) -> ConnectionCloseFuture<'a> {
        let Some(token) = upstream.close_key() else {
            return ConnectionCloseFuture(None);
        };
        let signal = lock(&self.signals).get(&token).cloned();
        ConnectionCloseFuture(Some(Box::pin(async move {
            // If there is no signal, the instance has failed since it was selected: close at once.
            if let Some(signal) = signal {
                signal
                    .run_until_cancelled(self.wait_for_address_change(token, upstream, grace))
                    .await;
            }
        })))
    }

    /// Completes when the instance identified by `token` has moved away from the IP address of
    /// `upstream`. It never completes earlier than `grace` after `upstream` has left the routes.
    async fn wait_for_address_change(&self, token: u64, upstream: &Upstream, grace: Duration) {
        // First wait until this endpoint has left the routes. Finding its address in the list of
        // former addresses is not enough: that entry may concern only another port of the instance,
        // or the instance may have returned to the address.
        upstream.retired.cancelled().await;
        tokio::time::sleep(grace).await;
        let address = (token, upstream.destination.instance_address().ip());
        let mut former_rx = self.former_tx.subscribe();
        // The wait cannot fail, since `self` holds the sender.
        drop(former_rx.wait_for(|former| former.contains(&address)).await);
    }
}

impl Future for ConnectionCloseFuture<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0
            .as_mut()
            .map_or(Poll::Pending, |signal| signal.as_mut().poll(cx))
    }
}
