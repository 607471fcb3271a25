//! Status notifications to systemd (`Type=notify`), see sd_notify(3). Does nothing without
//! `NOTIFY_SOCKET`.
//!
//! The agent reports `READY` when its proxy serves the first routes, so that a rolling
//! `systemctl restart` over all hosts takes no service away. The watchdog is notified only while
//! the catalog's single writer responds.

use std::io;

use cluster_state::writer::WriterCommand;
use sd_notify::NotifyState;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::MissedTickBehavior,
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::join_state::JoinState;

/// Sends these notifications to systemd:
///
/// - `READY`, once `proxy_ready` is cancelled.
/// - A status line with the join state and the start-up steps that `/ready` still waits for.
/// - Watchdog pings, as long as the catalog writer responds on `commands_tx`.
pub(super) async fn run_systemd_notifier(
    proxy_ready: CancellationToken,
    pending_rx: watch::Receiver<Vec<&'static str>>,
    join_state_rx: watch::Receiver<JoinState>,
    commands_tx: mpsc::Sender<WriterCommand>,
) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let ended = tokio::try_join!(
        notify_ready(proxy_ready),
        keep_status_line_updated(pending_rx, join_state_rx),
        ping_watchdog(commands_tx)
    );
    if let Err(error) = ended {
        let remedy =
            "mount the socket that NOTIFY_SOCKET names, or set Type=exec in the systemd unit";
        warn!(%error, remedy, "cannot notify the service manager, which may stop the agent");
    }
}

/// Reports that the agent is stopping after a signal.
pub(super) fn notify_stopping() {
    // Ignore a failure to notify: systemd notices anyway when the process exits.
    let _ = sd_notify::notify(&[NotifyState::Stopping]);
}

async fn notify_ready(proxy_ready: CancellationToken) -> io::Result<()> {
    proxy_ready.cancelled().await;
    sd_notify::notify(&[NotifyState::Ready])
}

async fn keep_status_line_updated(
    mut pending_rx: watch::Receiver<Vec<&'static str>>,
    mut join_state_rx: watch::Receiver<JoinState>,
) -> io::Result<()> {
    loop {
        let state = *join_state_rx.borrow_and_update();
        let text = match pending_rx.borrow_and_update().as_slice() {
            _ if state.is_refused_or_expelled() => format!("not ready: {}", state.describe()),
            [] if state == JoinState::Alone => format!("ready, but {}", state.describe()),
            [] => format!(
                "ready: {}, listed and checked all services",
                state.describe()
            ),
            parts => format!("waiting for: {}", parts.join(", ")),
        };
        sd_notify::notify(&[NotifyState::Status(&text)])?;
        tokio::select! {
            Ok(()) = pending_rx.changed() => {}
            Ok(()) = join_state_rx.changed() => {}
            else => return Ok(()),
        }
    }
}

async fn ping_watchdog(commands_tx: mpsc::Sender<WriterCommand>) -> io::Result<()> {
    let Some(limit) = sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero()) else {
        return Ok(());
    };
    // Ping at half of the watchdog timeout, as systemd recommends.
    let mut interval = tokio::time::interval(limit / 2);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let (alive_tx, alive_rx) = oneshot::channel();
        if commands_tx
            .send(WriterCommand::Ping(alive_tx))
            .await
            .is_err()
            || alive_rx.await.is_err()
        {
            return Ok(());
        }
        sd_notify::notify(&[NotifyState::Watchdog])?;
    }
}
