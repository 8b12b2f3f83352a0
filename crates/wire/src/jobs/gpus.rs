//! The GPUs of a worker, as it reports them to its master and as the master lists them.
//!
//! Each unit of the counted resource [`GPU`] is one card. A job takes whole cards, or with `GPU_MEMORY` a part of each.

use crate::Attempt;
use crate::declaration::declare::{Flat, Sparse, declare};

/// The name of the counted resource whose units are GPUs.
pub const GPU: &str = "gpu";

/// The most GPUs that a worker describes. If it has more, they are only counted, like any named resource.
pub const MAX_GPUS: usize = 32;

/// The `FAULT` that a GPU reports until its first measurement. It does not mean that the GPU has failed.
pub const UNMEASURED: &str = "it is being measured";

/// Whether a GPU's fault only says that it has not been measured yet.
pub fn is_unmeasured(fault: &str) -> bool {
    fault == UNMEASURED
}

declare! {
    /// One GPU of a worker. Its position in the worker's list is its *unit*. Values that are unknown are omitted, so a
    /// GPU that was only declared may have none.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Gpu {
        /// `INDEX`: the number by which users and jobs know the GPU. Default: its unit.
        pub index: Option<u32> = "INDEX",
        /// `UUID`, as the driver reports it.
        pub uuid: Option<String> = "UUID",
        /// `MODEL`, such as `NVIDIA GeForce RTX 4090`.
        pub model: Option<String> = "MODEL",
        /// `MEMORY` in bytes. A GPU without it takes no job with `GPU_MEMORY`.
        pub memory: Option<u64> = "MEMORY",
        /// `NOMINAL`: the size in bytes under which the GPU is sold. A job that asks for about that much gets all of it.
        pub nominal: Option<u64> = "NOMINAL",
        /// `USED`: the bytes that all processes use together.
        pub used: Option<u64> = "USED",
        /// `LOAD`: the utilisation in percent.
        pub load: Option<u32> = "LOAD",
        /// `OUTSIDE`: the bytes that jobs cannot reserve, because the driver, a display or other programs use them, or
        /// jobs use them beyond their `GPU_MEMORY`.
        pub outside: u64 = "OUTSIDE" as Sparse,
        /// `BUSY`: a program that is not a job is computing on the GPU, so no job gets all of it.
        pub is_busy: bool = "BUSY" as Sparse,
        /// `EXCLUSIVE`: the GPU admits only one process, so it is never shared.
        pub is_exclusive: bool = "EXCLUSIVE" as Sparse,
        /// `FAULT`: why the GPU gets no jobs at all, for example because the driver has lost it.
        pub fault: Option<String> = "FAULT",
        /// `WARNING`: why the GPU may have failed, although it still gets jobs.
        pub warning: Option<String> = "WARNING",
        /// `FORGOTTEN`: the GPU is gone and its owner has run `up` since, so tables omit it. It also has a `FAULT`.
        pub is_forgotten: bool = "FORGOTTEN" as Sparse,
        /// `APP`: an instance of an app has the GPU.
        pub has_app: bool = "APP" as Sparse,
        /// `JOBS`: the attempts that have the GPU, or a part of it.
        pub jobs: Vec<GpuJob> = "JOBS" as Sparse,
    }

    /// An attempt on a GPU.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct GpuJob {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `GPU_MEMORY`: the bytes reserved for the attempt. Omitted if it has the whole GPU.
        pub memory: Option<u64> = "GPU_MEMORY",
        /// `USER`: whose job it is, in a master's list.
        pub user: Option<String> = "USER",
    }
}

impl Gpu {
    /// Whether jobs could use the GPU if no other program did.
    pub fn is_offered(&self) -> bool {
        self.fault.is_none() && !self.has_app
    }

    /// What is wrong with the GPU, if its owner should hear of it.
    pub fn problem(&self) -> Option<&str> {
        self.fault.as_deref().or(self.warning.as_deref()).filter(|why| !is_unmeasured(why) && !self.is_forgotten)
    }

    /// Whether a request for these bytes means the whole GPU: the driver keeps a little, so they are never all free.
    pub fn is_sized_like(&self, bytes: u64) -> bool {
        self.memory.zip(self.nominal).is_some_and(|(memory, nominal)| (memory - memory / 32..=nominal).contains(&bytes))
    }

    /// Whether the same jobs fit on both GPUs.
    pub fn has_capacity_of(&self, other: &Gpu) -> bool {
        let capacity = |gpu: &Gpu| (gpu.is_offered(), gpu.memory, gpu.outside, gpu.is_busy, gpu.is_exclusive);
        capacity(self) == capacity(other) && self.nominal == other.nominal
    }
}
