//! Records a profile, and resolves its addresses to function names.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use crate::{
    ProfileError, Thread,
    images::{Image, Mapping},
    sampler::Sampler,
    unwind::StackWalker,
};

/// The shortest sampling period: 99 Hz, which avoids lockstep with work that repeats every 10 ms.
const PERIOD_MIN: Duration = Duration::from_nanos(1_000_000_000 / 99);
/// The sampling rate is lowered so that a profile has at most this many samples. That bounds the
/// buffers to 32 MiB of address space, of which only the part in use becomes resident.
const SAMPLES_MAX: u32 = 32_768;

/// A profile that is being recorded. Dropping it stops sampling.
pub struct Profiler {
    sampler: Sampler,
    threads: Vec<Thread>,
    images: Vec<Image>,
    period: Duration,
    started: SystemTime,
}

impl Profiler {
    /// Starts sampling `threads`, with buffers that last for `duration`.
    ///
    /// # Errors
    /// `Busy`, `Proc` and `Timer` of [`ProfileError`].
    #[expect(clippy::disallowed_methods, reason = "the simulator does not run the profiler")]
    pub fn start(threads: Vec<Thread>, duration: Duration) -> Result<Self, ProfileError> {
        let mappings = Mapping::all().map_err(ProfileError::Proc)?;
        let (images, modules): (Vec<_>, Vec<_>) = mappings.iter().filter_map(Image::load).unzip();
        let walker = StackWalker::new(&mappings, modules.into_iter().flatten());
        let period = (duration * threads.len() as u32 / SAMPLES_MAX).max(PERIOD_MIN);
        let samples_max = duration.div_duration_f64(period).ceil() as usize;
        let sampler = Sampler::start(&threads, walker, period, samples_max)?;
        Ok(Self { sampler, threads, images, period, started: SystemTime::now() })
    }

    /// Stops sampling, and reads the function names from the executable and its libraries.
    #[must_use]
    pub fn finish(self) -> Profile {
        let Self { sampler, threads, images, period, started } = self;
        let (samples, duration) = (sampler.stop(), started.elapsed().unwrap_or_default());
        let (mut stacks, mut names) = (BTreeMap::new(), BTreeMap::new());
        for thread in threads {
            for (addresses, periods) in samples.get(&thread.id).into_iter().flat_map(|it| it.iter()) {
                let stack = Stack { thread: thread.name.clone(), addresses: addresses.to_vec() };
                *stacks.entry(stack).or_default() += periods;
            }
        }
        for address in stacks.keys().flat_map(|stack| &stack.addresses) {
            names.entry(*address).or_insert_with(|| "[unknown]".to_owned());
        }
        images.iter().for_each(|image| image.symbolize(&mut names));
        Profile { stacks, names, images, period, started, duration }
    }
}

/// A call stack of a thread.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stack {
    pub(crate) thread: String,
    /// An address in each function, innermost first.
    pub(crate) addresses: Vec<u64>,
}

/// A finished CPU profile.
pub struct Profile {
    /// The number of sampling periods spent in each stack.
    pub(crate) stacks: BTreeMap<Stack, u64>,
    /// The function name of every address in `stacks`.
    pub(crate) names: BTreeMap<u64, String>,
    pub(crate) images: Vec<Image>,
    pub(crate) period: Duration,
    pub(crate) started: SystemTime,
    pub(crate) duration: Duration,
}

impl Profile {
    /// Summarizes the profile in one line: its samples, sampling rate and CPU time.
    #[must_use]
    pub fn summary(&self) -> String {
        let (samples, period_s) = (self.stacks.values().sum::<u64>(), self.period.as_secs_f64());
        let (hz, cpu_s, wall_s) = (1.0 / period_s, samples as f64 * period_s, self.duration.as_secs_f64());
        format!("{samples} samples at {hz:.1} Hz: {cpu_s:.2} s of CPU time in {wall_s:.1} s")
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    fn thread_cpu_ticks() -> u64 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("a stat file");
        let fields = stat.rsplit_once(") ").expect("a name").1.split(' ');
        fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum()
    }

    /// Allocates in a loop, so that signals also arrive inside the allocator.
    #[inline(never)]
    fn burn_cpu(ticks: u64) {
        let end = thread_cpu_ticks() + ticks;
        while thread_cpu_ticks() < end {
            (0..10_000).for_each(|bytes| drop(black_box(vec![1u8; bytes])));
        }
    }

    #[test]
    fn samples_account_for_cpu_time_and_name_the_callers() {
        let start = || Profiler::start(crate::threads().expect("listed"), Duration::from_secs(60));
        let cancelled = start().expect("started");
        assert!(matches!(start(), Err(ProfileError::Busy)));
        drop(cancelled);
        let profiler = start().expect("a dropped profiler has ended its session");
        burn_cpu(50);
        let folded = profiler.finish().folded();
        let burning =
            folded.lines().filter(|line| line.contains("name_the_callers") && line.contains("burn_cpu"));
        let count = |line: &str| line.rsplit_once(' ').expect("a count").1.parse::<u64>().expect("a number");
        // A tick and a sampling period are both about 10 ms of CPU time.
        assert!((25..=75).contains(&burning.map(count).sum::<u64>()), "{folded}");
    }
}
