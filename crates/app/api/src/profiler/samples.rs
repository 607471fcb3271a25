//! Samples the stacks of a process's threads with the kernel's perf events.

use std::{collections::HashMap, fs, io};

use perf_event::{Builder, SampleFlag, data::Record, events::Software};

use super::{ProfileError, SAMPLING_FREQUENCY_HZ, image::ExecutableImage};

/// Size of the kernel's sample buffer per thread, in bytes.
const SAMPLE_BUFFER_BYTES: usize = 32 << 10;
/// Maximum number of threads to profile per process.
const SAMPLED_THREADS_MAX: usize = 1024;
/// Maximum number of distinct call stacks per process. Samples of any further stack are counted
/// under the empty stack, [`Stack::default`].
const STACKS_MAX: usize = 65_536;
/// Lowest value in a call chain that is a context marker of the kernel (`PERF_CONTEXT_MAX`) and not
/// an address.
const PERF_CONTEXT_MARKER_MIN: u64 = u64::MAX - 4095;

/// A call stack as addresses, innermost frame first.
pub(super) type Stack = Vec<u64>;

/// Collects stack samples from all threads of one process.
pub(super) struct StackSampler {
    process: u32,
    image: ExecutableImage,
    program: fs::File,
    threads: HashMap<i32, perf_event::Sampler>,
    stacks: HashMap<Stack, u64>,
}

impl StackSampler {
    pub(super) fn start(process: u32) -> Result<Self, ProfileError> {
        let unreadable = |error| ProfileError::Unreadable(process, error);
        let (image, program) = ExecutableImage::from_pid(process).map_err(unreadable)?;
        let mut sampler = Self {
            process,
            image,
            program,
            threads: HashMap::new(),
            stacks: HashMap::new(),
        };
        let threads = sampler.thread_ids().map_err(unreadable)?;
        for thread in threads {
            sampler
                .sample_thread(thread)
                .map_err(ProfileError::Refused)?;
        }
        Ok(sampler)
    }

    fn thread_ids(&self) -> io::Result<Vec<i32>> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.process))?;
        let id = |task: fs::DirEntry| task.file_name().to_str()?.parse().ok();
        Ok(tasks
            .flatten()
            .filter_map(id)
            .take(SAMPLED_THREADS_MAX)
            .collect())
    }

    fn sample_thread(&mut self, thread: i32) -> io::Result<()> {
        let counter = Builder::new(Software::CPU_CLOCK)
            .observe_pid(thread)
            .any_cpu()
            .sample_frequency(SAMPLING_FREQUENCY_HZ)
            .sample(SampleFlag::CALLCHAIN)
            .exclude_kernel(true)
            .exclude_callchain_kernel(true)
            .exclude_hv(true)
            .build()?;
        let mut sampler = counter.sampled(SAMPLE_BUFFER_BYTES)?;
        sampler.enable()?;
        self.threads.insert(thread, sampler);
        Ok(())
    }

    /// Reads the samples in the kernel's buffers, and finds new threads.
    pub(super) fn collect_samples(&mut self) {
        for sampler in self.threads.values_mut() {
            while let Some(record) = sampler.next_record() {
                let Ok(Record::Sample(sample)) = record.parse_record() else {
                    continue;
                };
                let chain = sample.callchain().unwrap_or_default().iter().copied();
                let mut stack: Stack = chain
                    .filter(|address| *address < PERF_CONTEXT_MARKER_MIN)
                    .collect();
                if self.stacks.len() >= STACKS_MAX && !self.stacks.contains_key(&stack) {
                    stack = Stack::default();
                }
                *self.stacks.entry(stack).or_default() += 1;
            }
        }
        // Ignore errors: a thread that exits before it is sampled has used hardly any CPU time.
        for thread in self.thread_ids().unwrap_or_default() {
            if !self.threads.contains_key(&thread) && self.threads.len() < SAMPLED_THREADS_MAX {
                let _ = self.sample_thread(thread);
            }
        }
    }

    /// Returns the executable, and the number of samples of each stack.
    pub(super) fn finish(self) -> (ExecutableImage, HashMap<Stack, u64>) {
        let mut image = self.image;
        if let Err(error) = image.read_function_names(&self.program) {
            tracing::debug!(%error, program = image.path, "cannot read the symbols for the profile");
        }
        (image, self.stacks)
    }
}
