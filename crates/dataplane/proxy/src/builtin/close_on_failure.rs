//! Closes open connections to failed instances of services with `OnUnhealthy=close`, to addresses
//! that such instances no longer have, and to a former home of data.
//!
//! A connection can outlive its endpoint's entry in the route, and in mode tcp even its port. So
//! close signals are kept per instance or per home.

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

/// Time for an HTTP request to finish at a former address. New requests already go to the new one,
/// and the first changes of a rotating name should fail none.
const REQUEST_GRACE: Duration = Duration::from_secs(15);

/// Tells connections when to close.
#[derive(Debug, Default)]
pub(super) struct CloseSignals {
    /// A signal for each instance in [`Routes::retained_instances`], and for each of
    /// [`Routes::homes`].
    signals: Mutex<BTreeMap<u64, CancellationToken>>,
    /// [`Routes::former_addresses`].
    former_tx: watch::Sender<Arc<BTreeSet<(u64, IpAddr)>>>,
}

/// Completes when a connection has to close; never for a service without the label or a home.
pub(super) struct CloseSignal<'a>(Option<Pin<Box<dyn Future<Output = ()> + Send + 'a>>>);

impl CloseSignals {
    /// Creates signals for new instances and homes. Must be called before their first connection.
    pub(super) fn extend(&self, routes: &Routes) {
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
        // An instance that is still routed has only lost its `OnUnhealthy` label, so its
        // connections stay open.
        let routed = routes.routed_tokens();
        for (_, signal) in ended.iter().filter(|(token, _)| !routed.contains(token)) {
            signal.cancel();
        }
    }

    /// Closes all tracked connections except those to `homes`. For a proxy that gets no further
    /// routes.
    pub(super) fn close_all_except(&self, homes: Arc<BTreeSet<u64>>) {
        self.close_disallowed(&Routes {
            homes,
            ..Routes::default()
        });
    }

    /// Completes when a relayed connection has to close, even if it was opened before the
    /// `OnUnhealthy` label was set.
    pub(super) async fn for_connection(&self, upstream: &Upstream) {
        upstream.got_close_key.cancelled().await;
        self.signal_with_grace(upstream, Duration::ZERO).await;
    }

    /// Completes when an HTTP request has to end.
    pub(super) fn for_request<'a>(&'a self, upstream: &'a Upstream) -> CloseSignal<'a> {
        self.signal_with_grace(upstream, REQUEST_GRACE)
    }

    /// Returns the close signal for `upstream`. `grace` is the time for which a former address may
    /// still be used.
    fn signal_with_grace<'a>(&'a self, upstream: &'a Upstream, grace: Duration) -> CloseSignal<'a> {
        let Some(token) = upstream.close_key() else {
            return CloseSignal(None);
        };
        let signal = lock(&self.signals).get(&token).cloned();
        CloseSignal(Some(Box::pin(async move {
            // Without a signal, the instance has failed since it was selected.
            if let Some(signal) = signal {
                signal
                    .run_until_cancelled(self.wait_for_address_change(token, upstream, grace))
                    .await;
            }
        })))
    }

    /// Completes when the instance with this token has left the address of `upstream`.
    async fn wait_for_address_change(&self, token: u64, upstream: &Upstream, grace: Duration) {
        // Never close while the address is still routed: the instance may have left it only with
        // another port, or may have returned.
        upstream.retired.cancelled().await;
        tokio::time::sleep(grace).await;
        let address = (token, upstream.destination.instance().ip());
        let mut former_rx = self.former_tx.subscribe();
        // This borrows the sender, so the channel stays open.
        drop(former_rx.wait_for(|former| former.contains(&address)).await);
    }
}

impl Future for CloseSignal<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0
            .as_mut()
            .map_or(Poll::Pending, |signal| signal.as_mut().poll(cx))
    }
}
