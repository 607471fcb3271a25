//! API tokens for programs on other hosts, read from a file that may change while the agent runs.
//!
//! The file is applied as a whole or not at all: while it is missing or invalid, the current tokens
//! remain valid. Errors and log lines never contain any part of a token.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use subtle::{Choice, ConstantTimeEq as _};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;
use zeroize::Zeroizing;

use sys::files::secret_file;

/// Maximum number of valid tokens, enough for rotation and for one token per program.
pub const TOKENS_PER_FILE_MAX: usize = 16;
/// Minimum length of a token; shorter ones could be guessed.
const TOKEN_BYTES_MIN: usize = 16;
/// Maximum length of a token; longer ones might not fit into a request head with other fields.
const TOKEN_BYTES_MAX: usize = 512;
/// Description of the token format, for error messages.
pub const TOKEN_FORMAT_TEXT: &str =
    "16 to 512 letters, digits or characters of -._~+/=, for example from `openssl rand -hex 32`";

/// Where the API tokens come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// No tokens are configured, so clients on other hosts cannot change anything.
    None,
    /// Tokens from the configuration itself; they never change.
    Given(ApiTokens),
    /// Tokens from a file, which is watched for changes.
    File(PathBuf),
}

/// The tokens that are currently valid.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Tokens({} hidden)", self.0.len())]
pub struct ApiTokens(Vec<Zeroizing<String>>);

impl PartialEq for ApiTokens {
    fn eq(&self, other: &Self) -> bool {
        let same = |(ours, theirs): (&Zeroizing<String>, &Zeroizing<String>)| {
            bool::from(ours.as_bytes().ct_eq(theirs.as_bytes()))
        };
        self.0.len() == other.0.len() && self.0.iter().zip(&other.0).all(same)
    }
}

impl Eq for ApiTokens {}

impl ApiTokens {
    /// A single token; `None` if the format is invalid.
    pub fn from_single_token(text: &str) -> Option<Self> {
        is_well_formed_token(text).then(|| Self(vec![Zeroizing::new(text.to_owned())]))
    }

    /// Returns `true` if there are no tokens.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if `given` is one of the valid tokens. The comparison runs in constant time,
    /// so its timing can reveal only a token's length.
    pub fn accepts(&self, given: &[u8]) -> bool {
        let same = |token: &Zeroizing<String>| token.as_bytes().ct_eq(given);
        let all = self.0.iter().map(same);
        all.fold(Choice::from(0), |any, equal| any | equal).into()
    }
}

/// Returns `true` if `text` is a bearer token as defined in RFC 6750, within the length limits.
fn is_well_formed_token(text: &str) -> bool {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte);
    (TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_good)
}

/// Reasons why a token file is rejected.
#[derive(Debug, thiserror::Error)]
enum TokenFileError {
    #[error("cannot read API token file {path:?}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("API token file {path:?}, line {line}: not a token, expected {TOKEN_FORMAT_TEXT}")]
    Line { path: PathBuf, line: usize },
    #[error(
        "API token file {path:?} has {number} tokens: expected 1 to {TOKENS_PER_FILE_MAX}, one per line"
    )]
    Number { path: PathBuf, number: usize },
}

/// Parses a token file: one token per line. Blank lines and lines that begin with `#` are ignored.
fn parse_token_file(path: &Path, text: &str) -> Result<ApiTokens, TokenFileError> {
    let (path, mut tokens) = (path.to_owned(), Vec::new());
    for (line, token) in secret_file::non_comment_lines(text) {
        if !is_well_formed_token(token) {
            return Err(TokenFileError::Line { path, line });
        }
        tokens.push(Zeroizing::new(token.to_owned()));
    }
    match tokens.len() {
        1..=TOKENS_PER_FILE_MAX => Ok(ApiTokens(tokens)),
        number => Err(TokenFileError::Number { path, number }),
    }
}

fn tokens_from_read_result(
    path: &Path,
    read: io::Result<Zeroizing<String>>,
) -> Result<ApiTokens, TokenFileError> {
    let text = read.map_err(|error| TokenFileError::Read {
        path: path.to_owned(),
        error,
    })?;
    parse_token_file(path, &text)
}

/// Reloads the token file whenever it changes and publishes its tokens, until `shutdown`. Before
/// the first successful read there are no tokens, so no token is accepted.
pub async fn watch_token_file(
    path: PathBuf,
    tokens_tx: watch::Sender<Arc<ApiTokens>>,
    shutdown: CancellationToken,
) {
    secret_file::watch_and_reload(path.clone(), shutdown, |text| {
        let read = tokens_from_read_result(&path, text).map_err(|error| {
            let effect = if tokens_tx.borrow().is_empty() {
                "the API accepts no token until the file can be read"
            } else {
                "the previous API tokens stay valid"
            };
            problem::Problem::failed("api", format!("{error}; {effect}"))
        })?;
        tokens_tx.send_if_modified(|current| {
            let differs = **current != read;
            if differs {
                info!(tokens = read.0.len(), "API tokens changed");
                *current = Arc::new(read);
            }
            differs
        });
        Ok(())
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "0123456789abcdef";
    const OTHER: &str = "fedcba9876543210-._~+/==";

    #[test]
    fn only_exact_tokens_are_accepted() {
        let path = Path::new("/tokens");
        let text = format!("# rotated in May\n\n  {ONE}  \r\n{OTHER}\n");
        let tokens = parse_token_file(path, &text).unwrap();
        assert!(tokens.accepts(ONE.as_bytes()) && tokens.accepts(OTHER.as_bytes()));
        for wrong in [
            "",
            "0123456789abcdeg",
            "0123456789abcde",
            "0123456789abcdef0",
            "# rotated in May",
        ] {
            assert!(!tokens.accepts(wrong.as_bytes()), "{wrong}");
        }
        assert!(!ApiTokens::default().accepts(b""));
    }

    #[test]
    fn errors_contain_file_and_line_but_no_token() {
        let path = Path::new("/tokens");
        for (text, expected) in [
            ("0123456789abcdef\nshort-secret", "line 2"),
            ("with spaces in the token", "line 1"),
            ("# none\n", "has 0 tokens"),
            (&format!("{ONE}\n").repeat(17), "has 17 tokens"),
        ] {
            let error = parse_token_file(path, text).unwrap_err().to_string();
            assert!(
                error.contains("/tokens") && error.contains(expected),
                "{error}"
            );
            assert!(
                !error.contains("secret") && !error.contains("0123"),
                "{error}"
            );
        }
        let debug = format!(
            "{:?}",
            TokenSource::Given(ApiTokens::from_single_token(ONE).unwrap())
        );
        assert!(!debug.contains("0123"), "{debug}");
    }

    #[tokio::test]
    async fn token_file_changes_are_applied() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens");
        let (tokens_tx, mut tokens_rx) = watch::channel(Arc::new(ApiTokens::default()));
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(watch_token_file(path.clone(), tokens_tx, shutdown.clone()));
        let write = |text: &str| std::fs::write(&path, text).unwrap();
        write(ONE);
        let accepts =
            |token: &'static str| move |tokens: &Arc<ApiTokens>| tokens.accepts(token.as_bytes());
        tokens_rx.wait_for(accepts(ONE)).await.unwrap();
        // An invalid file changes nothing; the next valid one is applied.
        write("short");
        write(OTHER);
        tokens_rx.wait_for(accepts(OTHER)).await.unwrap();
        assert!(!tokens_rx.borrow().accepts(ONE.as_bytes()));
        shutdown.cancel();
        task.await.unwrap();
    }
}
