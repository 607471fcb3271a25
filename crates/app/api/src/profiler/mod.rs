//! CPU profiler for this process and the proxy process. The profiles can be read with
//! `go tool pprof` and similar tools.
//!
//! The kernel takes the samples (`perf_event_open`). No thread is interrupted by a signal, no code
//! runs in the profiled threads, and static executables work like any other. The kernel unwinds
//! stacks by their frame pointers, so this binary is built with them.
//!
//! Submodules:
//!
//! - `samples`: collects call stacks as lists of addresses
//! - `image`: the executable and its function names
//! - `profile`: encodes the profile file, without I/O

mod image;
mod profile;
mod samples;

use std::time::{Duration, Instant, SystemTime};

use self::{profile::ProfileBuilder, samples::StackSampler};

/// Number of samples per second of a thread's CPU time. It is 99 and not 100, so that sampling does
/// not run in lockstep with periodic work, which would then be sampled always or never.
const SAMPLING_FREQUENCY_HZ: u64 = 99;
/// Interval at which the profiler reads samples from the kernel and looks for new threads. It must
/// be short, because the kernel's buffer holds only about 60 samples per thread.
const SAMPLE_FETCH_INTERVAL: Duration = Duration::from_millis(100);

/// Reason why there is no profile. A failed attempt has no side effects.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    /// The kernel does not permit this process to take samples.
    #[error(
        "the kernel does not allow sampling ({0}): run `sudo sysctl kernel.perf_event_paranoid=2`; \
         with a higher value, as on Debian, even root needs the capability SYS_ADMIN, which the \
         systemd unit lacks; a container also needs the capability PERFMON, or a seccomp profile \
         that allows perf_event_open"
    )]
    Refused(std::io::Error),
    /// The process has exited, or its executable cannot be read.
    #[error("cannot inspect process {0}: {1}")]
    Unreadable(u32, std::io::Error),
}

/// Profiles these processes for `duration`, and blocks meanwhile. Returns a compressed
/// `profile.proto`.
///
/// # Errors
/// If the first process cannot be sampled. The other processes are simply left out of the profile
/// in that case, because they may exit at any time.
pub fn record_profile(processes: &[u32], duration: Duration) -> Result<Vec<u8>, ProfileError> {
    let (began, started) = (SystemTime::now(), Instant::now());
    let mut samplers = Vec::new();
    for (number, process) in processes.iter().enumerate() {
        match StackSampler::start(*process) {
            Ok(sampler) => samplers.push(sampler),
            Err(error) if number == 0 => return Err(error),
            Err(error) => tracing::debug!(%error, "left out of the profile"),
        }
    }
    while let Some(left) = duration.checked_sub(started.elapsed()) {
        std::thread::sleep(left.min(SAMPLE_FETCH_INTERVAL));
        for sampler in &mut samplers {
            sampler.collect_samples();
        }
    }
    let mut profile = ProfileBuilder::new(began, started.elapsed(), SAMPLING_FREQUENCY_HZ);
    for sampler in samplers {
        let (image, stacks) = sampler.finish();
        profile.add_stacks(&image, &stacks);
    }
    Ok(profile.encode_gzipped())
}
