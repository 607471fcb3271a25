//! The user's end of a session: requests and answers, over any connection.

use std::{fmt::Debug, io, sync::Arc};

use problem::{Error, Problem};
use serde::de::DeserializeOwned;

use super::frames::Frame;
use crate::messages::{Request, Revision};

/// Frames to and from one host. Tests put fake hosts behind it.
pub trait Connection: Debug + Send {
    fn write(&self, frame: &Frame) -> io::Result<()>;
    fn read(&mut self) -> io::Result<Frame>;
    fn input(&self) -> Arc<dyn Input>;
}

/// The host's input, which any thread can end.
pub trait Input: Debug + Send + Sync {
    fn close(&self);
}

#[derive(Debug)]
pub struct Session {
    /// The host, as `sidecar.yaml` names it.
    pub destination: String,
    /// Known from the first answer on.
    pub(crate) revision: Revision,
    /// Whether the login shell has printed to standard output, as a greeting in `.bashrc` does.
    pub(crate) has_banner: bool,
    pub(crate) connection: Box<dyn Connection>,
}

impl Session {
    /// A broken connection shows in the next answer.
    pub fn request(&self, request: &Request) {
        let _ = self.connection.write(&Frame::of(request));
    }

    pub fn send(&mut self, frame: &Frame) -> Result<(), Error> {
        // A host that has stopped reading may have given its reason.
        self.connection
            .write(frame)
            .or_else(|_| self.chunk().map(drop))
    }

    pub fn answer<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        self.frame()?.message().map_err(|error| self.own(error))
    }

    pub fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Error> {
        self.request(request);
        self.answer()
    }

    pub fn chunk(&mut self) -> Result<Vec<u8>, Error> {
        self.frame()?.chunk().map_err(|error| self.own(error))
    }

    fn frame(&mut self) -> Result<Frame, Error> {
        self.connection.read().map_err(|_| {
            let problem = Problem::failed(&self.destination, "the SSH connection was lost");
            problem
                .fix("run the command again to finish what was interrupted")
                .into()
        })
    }

    fn own(&self, mut error: Error) -> Error {
        error.problem.part.clone_from(&self.destination);
        error
    }

    /// Ends the session. The host undoes an unfinished step.
    pub fn close(&self) {
        self.connection.input().close();
    }
}
