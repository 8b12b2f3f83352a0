//! `node loan`: lent slots, and the account of favours.

#[cfg(target_os = "linux")]
mod confinement;
#[cfg(unix)]
mod favours;
#[cfg(unix)]
mod slots;
#[cfg(unix)]
mod software;
#[cfg(target_os = "linux")]
mod spare;
#[cfg(target_os = "linux")]
mod speculation;
#[cfg(unix)]
mod terms;
