//! `node loan`: lent slots, and the account of favours.

#[cfg(unix)]
mod favours;
#[cfg(unix)]
mod slots;
#[cfg(unix)]
mod terms;
