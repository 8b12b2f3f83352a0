//! `mutirao loan`: lent slots and lending credit.

#[cfg(unix)]
mod credit;
#[cfg(unix)]
mod lab_only;
#[cfg(unix)]
mod policy;
#[cfg(target_os = "linux")]
mod sandbox;
#[cfg(unix)]
mod slots;
#[cfg(unix)]
mod software;
#[cfg(target_os = "linux")]
mod spare;
#[cfg(target_os = "linux")]
mod speculation;
