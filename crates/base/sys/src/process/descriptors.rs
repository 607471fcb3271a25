//! File descriptors of this process: their limit, and errors for lack of them.

use std::{error::Error, io};

use rustix::{
    io::Errno,
    process::{Resource, getrlimit},
};

/// Limit of open files below which the agent warns at its start.
pub const RECOMMENDED_OPEN_FILES_MIN: usize = 4096;

/// Maximum number of open files of this process.
pub fn open_files_limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    usize::try_from(limit.unwrap_or(u64::MAX)).unwrap_or(usize::MAX)
}

/// Whether an operation failed because this process or host has no free file descriptor, or no
/// memory for a socket. Such an error says nothing about the peer.
pub fn is_resource_exhaustion(error: &io::Error) -> bool {
    let shortages = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    Errno::from_io_error(error).is_some_and(|error| shortages.contains(&error))
}

/// Whether [`is_resource_exhaustion`] holds for the error or for one of its sources.
pub fn is_caused_by_resource_exhaustion(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    causes.any(|cause| cause.downcast_ref().is_some_and(is_resource_exhaustion))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot connect")]
    struct DialError(#[source] io::Error);

    #[test]
    fn shortage_is_found_behind_other_errors() {
        for (errno, expected) in [
            (Errno::MFILE, true),
            (Errno::NFILE, true),
            (Errno::CONNREFUSED, false),
            (Errno::TIMEDOUT, false),
        ] {
            let error = DialError(errno.into());
            assert_eq!(
                is_caused_by_resource_exhaustion(&error),
                expected,
                "{errno:?}"
            );
        }
    }
}
