//! Query parameters. Unknown names are rejected: a misspelt filter would otherwise match
//! everything.

use std::time::Duration;

use axum::{
    extract,
    http::{StatusCode, request::Parts},
};
use sys::text::values::parse_duration;

use super::response::{HandlerResult, RequestRejection, reject};

/// The parameters of a request.
#[derive(Debug)]
pub(super) struct QueryParameters(Vec<(String, String)>);

/// Returns the error for a query parameter with an invalid value. `expected` describes the valid
/// values.
pub(super) fn invalid_parameter(name: &str, value: &str, expected: &str) -> RequestRejection {
    let message = format!("{name}={value:?} is invalid: expected {expected}");
    RequestRejection(StatusCode::BAD_REQUEST, message)
}

impl QueryParameters {
    /// Parses the query, which may contain only parameters with these names.
    pub(super) fn parse(head: &Parts, names: &[&str]) -> HandlerResult<Self> {
        let pairs = extract::Query::<Vec<(String, String)>>::try_from_uri(&head.uri);
        let pairs = pairs
            .or_else(|error| reject(StatusCode::BAD_REQUEST, error))?
            .0;
        if let Some((name, _)) = pairs.iter().find(|(name, _)| !names.contains(&&**name)) {
            let message = format!("unknown parameter {name:?}: expected {}", names.join(", "));
            return reject(StatusCode::BAD_REQUEST, message);
        }
        Ok(Self(pairs))
    }

    /// Returns all values of a parameter, empty ones included.
    pub(super) fn values_of(&self, name: &str) -> Vec<&str> {
        let pairs = self.0.iter().filter(|(other, _)| other == name);
        pairs.map(|(_, value)| value.as_str()).collect()
    }

    /// Returns the value of a parameter; `None` if it is missing or empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let first = self.values_of(name).into_iter().next();
        first.filter(|value| !value.is_empty())
    }

    /// Returns a parameter that is `true` or `false`; `false` if it is missing or empty.
    pub(super) fn parse_bool(&self, name: &str) -> HandlerResult<bool> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(invalid_parameter(name, other, "true or false")),
        }
    }

    /// Parses the parameter `name` as a duration of at most `longest`; `None` if it is missing or
    /// empty. `expected` describes the valid values for the error message.
    pub(super) fn parse_duration_parameter(
        &self,
        name: &str,
        longest: Duration,
        expected: &str,
    ) -> HandlerResult<Option<Duration>> {
        let Some(text) = self.get(name) else {
            return Ok(None);
        };
        let duration = parse_duration(text).filter(|duration| *duration <= longest);
        let duration = duration.ok_or_else(|| invalid_parameter(name, text, expected));
        duration.map(Some)
    }
}
