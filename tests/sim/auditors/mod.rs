//! Auditors: clients that compare the members with `models/`. Each is the only writer of its keys
//! or roles and sends one request at a time, so it knows what each store must hold.

mod keys;
mod roles;
mod session;

pub use session::Session;
