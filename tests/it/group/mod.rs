//! Masters that agree, and what rests on that: leases, schedules and the adoption of workers.

mod adoption;
mod agreement;
#[cfg(target_os = "linux")]
mod elect;
#[cfg(target_os = "linux")]
mod schedules;
