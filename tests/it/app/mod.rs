//! `mutirao app`, with real masters, workers and programs.

#[cfg(target_os = "linux")]
mod logs;
#[cfg(target_os = "linux")]
mod programs;
#[cfg(target_os = "linux")]
mod run;
