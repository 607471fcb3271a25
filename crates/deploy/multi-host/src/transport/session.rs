//! The client side of a deploy session with one host: sends requests and reads responses over any
//! [`Connection`].

use std::{fmt::Debug, io, sync::Arc};

use problem::{Error, Problem};
use serde::de::DeserializeOwned;

use super::frames::Frame;
use crate::messages::Request;

/// Sends frames to and receives frames from one host. Tests implement it with fake hosts.
pub trait Connection: Debug + Send {
    fn write(&self, frame: &Frame) -> io::Result<()>;
    fn read(&mut self) -> io::Result<Frame>;
    fn input_closer(&self) -> Arc<dyn InputCloser>;
}

/// The host's input stream, which any thread can close.
pub trait InputCloser: Debug + Send + Sync {
    fn close(&self);
}

#[derive(Debug)]
pub struct Session {
    /// The host, as `sidecar.yaml` names it.
    pub destination: String,

    /// Whether the login shell printed to stdout, for example a banner in `.bashrc`.
    pub(crate) has_banner: bool,
    pub(crate) connection: Box<dyn Connection>,
}

impl Session {
    /// Sends a request. A broken connection is reported when the response is read.
    pub fn send_request(&self, send_request: &Request) {
        let _ = self.connection.write(&Frame::from_message(send_request));
    }

    pub fn send(&mut self, frame: &Frame) -> Result<(), Error> {
        // If the write fails, the host may have sent an error that explains why.
        self.connection
            .write(frame)
            .or_else(|_| self.read_chunk().map(drop))
    }

    pub fn read_response<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        self.read_frame()?
            .into_message()
            .map_err(|error| self.add_host_to_error(error))
    }

    pub fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Error> {
        self.send_request(request);
        self.read_response()
    }

    pub fn read_chunk(&mut self) -> Result<Vec<u8>, Error> {
        self.read_frame()?
            .into_chunk()
            .map_err(|error| self.add_host_to_error(error))
    }

    fn read_frame(&mut self) -> Result<Frame, Error> {
        self.connection.read().map_err(|_| {
            let problem = Problem::failed(&self.destination, "the SSH connection was lost");
            problem
                .with_remedy("run the command again to finish what was interrupted")
                .into()
        })
    }

    fn add_host_to_error(&self, mut error: Error) -> Error {
        error.problem.part.clone_from(&self.destination);
        error
    }

    /// Ends the session by closing the remote host's input. The host then rolls back any step that
    /// it has not finished.
    pub fn close(&self) {
        self.connection.input_closer().close();
    }
}
