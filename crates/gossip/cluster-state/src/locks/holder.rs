//! Performs the I/O for [`LockHolderStateMachine`]: observes the host, sends requests to grantors,
//! and reports problems.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use discovery::docker::jobs::LocalComposeJobs;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use memberlist::Handle;
use problem::{Problem, ProblemReporter};
use routes::RoutingView;
use sys::task::{run_blocking_work, sleep_until_or_forever};
use tokio::sync::{mpsc, watch};

use super::{
    grant_table::{GrantorRequest, GrantorResponse},
    grantor::LockGrantor,
    holding::{Action, HolderRequest, LockHolderStateMachine},
    observation::LockContext,
};
use crate::peer_query::{self, QueryTopic};

const GRANTOR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that acquires, renews and releases the locks of this host's jobs and deploys.
#[derive(Debug)]
pub struct LockHolder {
    /// Gossip handle, used to query other hosts.
    pub gossip: Handle,
    /// This host's own lock grantor, which is called directly instead of over the network.
    pub own: LockGrantor,
    /// The published view, which says which hosts have each service's data.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// The job containers on this host.
    pub jobs_rx: watch::Receiver<LocalComposeJobs>,
}

impl LockHolder {
    /// Runs until the last sender of requests is dropped.
    pub async fn run(self, mut requests_rx: mpsc::Receiver<HolderRequest>) {
        let mut jobs_rx = self.jobs_rx.clone();
        let mut holding = LockHolderStateMachine::new(&self.current_context());
        let (mut reporters, mut overlaps) = (HashMap::new(), ProblemReporter::default());
        let mut in_flight = FuturesUnordered::new();
        let holder = &self;
        loop {
            tokio::select! {
                request = requests_rx.recv(), if holding.can_queue_request() => match request {
                    Some(request) => holding.handle_request(request, &self.current_context()),
                    None => return,
                },
                Ok(()) = jobs_rx.changed() => holding.handle_jobs_changed(&self.current_context()),
                Some(answered) = in_flight.next() => {
                    let (grantor, question, response): (String, _, _) = answered;
                    holding.handle_response(&grantor, &question, response, &self.current_context());
                }
                () = sleep_until_or_forever(holding.poll_timeout().map(Into::into)) => holding.handle_timeout(&self.current_context()),
            }
            while let Some(action) = holding.poll() {
                match action {
                    Action::Ask(grantor, question) => in_flight.push(async move {
                        let response = holder.ask_grantor(&grantor, &question).await;
                        (grantor, question, response)
                    }),
                    Action::Report(lock, problems) => {
                        report_lock_problems(&mut reporters, lock, problems);
                    }
                    Action::ReportOverlaps(problems) => overlaps.replace_problems(problems),
                }
            }
        }
    }

    fn current_context(&self) -> LockContext {
        let view = self.views_rx.borrow().clone();
        let own = self.gossip.member(&view.catalog.hostname);
        let members = self.gossip.watch_members().borrow().clone();
        LockContext {
            view,
            members,
            address: own.map_or_else(|| self.gossip.local_addr(), |own| own.addr),
            jobs: self.jobs_rx.borrow().clone(),
            now: Instant::now(),
        }
    }

    /// Sends a request to a grantor. An error text is displayed after the grantor's name, so it
    /// must read as the rest of that sentence.
    async fn ask_grantor(
        &self,
        grantor: &str,
        request: &GrantorRequest,
    ) -> Result<GrantorResponse, String> {
        let own = self.views_rx.borrow().catalog.hostname.clone();
        if grantor == &*own {
            let (own, request) = (self.own.clone(), request.clone());
            let response = run_blocking_work(move || own.respond(&request)).await;
            return response.ok_or_else(|| "has reached its limit of locks".to_owned());
        }
        let member = self.gossip.member(grantor);
        let address = member.ok_or("is dead or has left the cluster")?.addr;
        let response = peer_query::query_address(&self.gossip, &own, address, request).await;
        response.map_err(|error| format!("does not answer at {address}: {error}"))
    }
}

impl peer_query::PeerQuery for GrantorRequest {
    const TOPIC: QueryTopic = QueryTopic::Locks;
    const TIMEOUT: Duration = GRANTOR_RESPONSE_TIMEOUT;
    type Response = GrantorResponse;
}

/// Reports the problems of one lock, and drops its reporter once there are none.
fn report_lock_problems(
    reporters: &mut HashMap<String, ProblemReporter>,
    lock: String,
    problems: Vec<Problem>,
) {
    if !problems.is_empty() {
        reporters
            .entry(lock)
            .or_default()
            .replace_problems(problems);
    } else if let Some(mut reporter) = reporters.remove(&lock) {
        reporter.replace_problems(problems);
    }
}
