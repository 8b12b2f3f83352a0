//! Tests of the load balancer, `mutirao proxy`.

mod admin;
mod balance;
mod boundaries;
#[cfg(target_os = "linux")]
mod cluster;
#[cfg(unix)]
mod export;
mod faults;
#[cfg(target_os = "linux")]
mod masters;
mod semantics;
