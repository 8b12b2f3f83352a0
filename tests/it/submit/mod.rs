//! `mutirao submit`: job files, and jobs with inputs, outputs, needs and dependencies.

#[cfg(unix)]
mod after;
#[cfg(target_os = "linux")]
mod checkpoint;
#[cfg(target_os = "linux")]
mod conda;
#[cfg(target_os = "linux")]
mod datasets;
#[cfg(unix)]
mod entrances;
mod failover;
#[cfg(unix)]
mod files;
mod job_file;
#[cfg(unix)]
mod mixed;
mod needs;
#[cfg(unix)]
mod own_files;
#[cfg(target_os = "linux")]
mod pipeline;
#[cfg(target_os = "linux")]
mod places;
#[cfg(target_os = "linux")]
mod project_layout;
#[cfg(unix)]
mod running;
mod setup;
#[cfg(unix)]
mod store;
#[cfg(unix)]
mod trees;
#[cfg(unix)]
mod undo;
#[cfg(unix)]
mod update;
#[cfg(target_os = "linux")]
mod used_files;
