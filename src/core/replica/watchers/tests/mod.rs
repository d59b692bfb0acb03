//! Streams over a hub and a real store.
//!
//! `world` is the store, the applier and the clients' words; `rules` holds what
//! each request is answered; `joins` is about history, compaction and progress;
//! `random` lets many streams and a writer run at once; `scale` counts what many
//! watchers cost, and `turns` is about many that read history.

mod cold;
mod joins;
mod large;
mod order;
mod random;
mod rights;
mod rules;
mod scale;
mod turns;
mod world;
