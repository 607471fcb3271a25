//! `/api/v2/traffic`: calls to the services over all hosts.
//!
//! All readers of a window share one summary until it is due, so many pages cost the cluster as much as one.

use std::time::Duration;

use axum::http::{StatusCode, request::Parts};
use bytes::Bytes;
use tokio::{sync::Mutex, task::spawn_blocking, time::Instant};
use traffic::{Question, WINDOWS};

use super::uncached_json;
use crate::{
    http::{
        Api,
        documents::gzip,
        handlers::RequestHandler,
        query::{Query, invalid},
        response::{self, Outcome, reject},
    },
    schema::encode,
};

/// The latest summary of each window.
#[derive(Debug, Default)]
pub(in crate::http) struct Summaries([Mutex<Option<Encoded>>; WINDOWS.len()]);

#[derive(Debug, Clone)]
struct Encoded {
    plain: Bytes,
    gzipped: Bytes,
    due: Instant,
}

impl RequestHandler {
    pub(super) async fn traffic(&self, head: &Parts) -> Outcome {
        let query = Query::of(head, &["window", "service"])?;
        let window = query.get("window").unwrap_or("1m");
        let index = WINDOWS.iter().position(|(name, _)| *name == window);
        let index = index.ok_or_else(|| invalid("window", window, "10s, 1m, 10m or 1h"))?;
        let question = Question {
            window_seconds: WINDOWS[index].1,
            service: query.get("service").map(str::to_owned),
        };
        let summary = if question.service.is_some() {
            collect(&self.api, question).await?
        } else {
            let mut latest = self.summaries.0[index].lock().await;
            match latest.take().filter(|summary| Instant::now() < summary.due) {
                Some(summary) => latest.insert(summary).clone(),
                None => latest.insert(collect(&self.api, question).await?).clone(),
            }
        };
        Ok(match response::accepts_gzip(head) {
            true => response::mark_gzipped(uncached_json(summary.gzipped)),
            false => uncached_json(summary.plain),
        })
    }
}

async fn collect(api: &Api, question: Question) -> Outcome<Encoded> {
    let host = api.views_rx.borrow().catalog.hostname.clone();
    let encoded = async {
        let summary = api.traffic.summary(&host, question).await?;
        let due = Instant::now() + Duration::from_millis(summary.refresh_ms);
        let encoding = spawn_blocking(move || {
            let plain = Bytes::from(encode(&summary));
            let gzipped = gzip(&plain);
            Encoded {
                plain,
                gzipped,
                due,
            }
        });
        encoding.await
    };
    let encoded = encoded.await;
    encoded.or_else(|error| reject(StatusCode::INTERNAL_SERVER_ERROR, error))
}
