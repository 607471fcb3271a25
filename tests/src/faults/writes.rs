//! Numbered writes to the store: the writer of each host, the program of a copy, and the verdict.
//!
//! Each write names the generation of the home that its host knew before. A copy has the generation of the decision that made
//! it the home, and logs all that it gets. So a write counts even if its answer is lost.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    layout::{HOSTS, STORE, STORE_PORT, STREAM_PORT},
    now,
};
use crate::{API_PORT, PROXY_IP};

const PAUSE: Duration = Duration::from_millis(250);
/// Timeout of a connection attempt and of an answer.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of successive answers of a ready agent after which its proxy has to know a generation, too.
const ANSWERS_TO_KNOW: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Write {
    pub(super) host: usize,
    /// It grows on each host, also across restarts of the writer.
    number: u128,
    /// Generation that the host knew.
    known: u64,
    /// Generation of the copy that has got it.
    pub(super) copy: u64,
}

impl Write {
    /// # Errors
    /// If it has reached an outdated copy from a host that knew of a newer one.
    pub(super) fn judge(&self) -> Result<(), String> {
        let &Self {
            number,
            known,
            copy,
            ..
        } = self;
        let host = HOSTS[self.host];
        match copy >= known {
            true => Ok(()),
            false => Err(format!(
                "write {number} of {host} has reached the copy {copy}, although {host} knew of {known}"
            )),
        }
    }
}

/// Runs a copy of the store, which appends each write to `log` as a line of JSON.
pub(super) fn store(generation: u64, log: &str) -> io::Result<()> {
    let log = &File::options().append(true).open(log)?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, STREAM_PORT))?;
    let serve = |mut stream: &TcpStream, mut log: &File| -> io::Result<()> {
        for line in BufReader::new(stream).lines() {
            let write = Write {
                copy: generation,
                ..serde_json::from_str(&line?)?
            };
            log.write_all((serde_json::to_string(&write)? + "\n").as_bytes())?;
            stream.write_all(b"\n")?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            scope.spawn(move || serve(&stream, log));
        }
    });
    Ok(())
}

/// Writes without end, on a new connection and on one that stays as long as it works. The host's knowledge is in `memory`,
/// since it has to outlast a power cut.
pub(super) fn write(host: usize, memory: &Path) -> io::Result<()> {
    let remembered = fs::read_to_string(memory).unwrap_or_default();
    let mut known = remembered.parse().unwrap_or(0);
    let (mut answers, mut kept) = (Vec::new(), None);
    loop {
        thread::sleep(PAUSE);
        match generation_of_ready_agent() {
            Some(generation) if generation > known => answers.push(generation),
            _ => answers.clear(),
        }
        if answers.len() >= ANSWERS_TO_KNOW {
            known = answers.drain(..).min().unwrap_or(known);
            fs::write(memory, known.to_string())?;
        }
        let write = Write {
            host,
            number: now().as_millis(),
            known,
            copy: 0,
        };
        // A failed write is no violation.
        drop(send(None, write));
        kept = send(kept, write).ok();
    }
}

fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, IO_TIMEOUT)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

fn send(stream: Option<TcpStream>, write: Write) -> io::Result<TcpStream> {
    let mut stream = stream.map_or_else(|| connect((PROXY_IP, STORE_PORT).into()), Ok)?;
    stream.write_all((serde_json::to_string(&write)? + "\n").as_bytes())?;
    io::Read::read_exact(&mut stream, &mut [0])?;
    Ok(stream)
}

fn generation_of_ready_agent() -> Option<u64> {
    let get = |path: &str| {
        let mut stream = connect((Ipv4Addr::LOCALHOST, API_PORT).into()).ok()?;
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        .ok()?;
        let response = io::read_to_string(stream).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.contains(" 200 ").then(|| body.to_owned())
    };
    let generation = generation(&get("/api/v2/homes")?);
    get("/ready").and(generation)
}

/// Returns the generation of the store's home in a document of `/api/v2/homes`.
pub(super) fn generation(document: &str) -> Option<u64> {
    let document: Value = serde_json::from_str(document).ok()?;
    let mut homes = document["homes"].as_array()?.iter();
    homes.find(|home| home["service"] == STORE)?["generation"].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_knows_better_must_not_reach_an_older_copy() {
        let write = |known, copy| Write {
            host: 1,
            number: 7,
            known,
            copy,
        };
        assert_eq!([write(1, 1).judge(), write(1, 2).judge()], [Ok(()), Ok(())]);
        assert!(write(2, 1).judge().unwrap_err().contains("n1 knew of 2"));
    }
}
