//! `/api/v2/problems`, and the command by which `sidecar deploy` notes its commit for that document.

use axum::http::{StatusCode, request::Parts};

use super::{
    Api, MemberCommands,
    query::{Query, invalid},
    response::{Outcome, json, reject},
};
use crate::schema::{ClusterProblems, DeployNoted, encode};

/// Maximum length of a project's name, and of a commit.
const WORD_BYTES_MAX: usize = 255;

/// That of a guest is empty.
pub(super) async fn document(api: &Api) -> String {
    match api
        .commands()
        .ok()
        .and_then(|member| member.problems.as_ref())
    {
        Some(reader) => Box::pin(reader.document()).await,
        None => encode(&ClusterProblems::default()),
    }
}

pub(super) async fn note_deploy(member: &MemberCommands, project: String, head: &Parts) -> Outcome {
    let query = Query::of(head, &["commit"])?;
    let commit = query.get("commit");
    for (name, word) in [
        ("project", &*project),
        ("commit", commit.unwrap_or_default()),
    ] {
        if word.len() > WORD_BYTES_MAX || !word.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid(
                name,
                word,
                "one word of at most 255 ASCII characters",
            ));
        }
    }
    let saved = match &member.problems {
        Some(reader) => Box::pin(reader.note_deploy(project, commit.map(str::to_owned))).await,
        None => Some(false),
    };
    match saved {
        Some(saved) => Ok(json(encode(&DeployNoted { saved }))),
        None => reject(
            StatusCode::SERVICE_UNAVAILABLE,
            "the engine does not list the project's containers",
        ),
    }
}
