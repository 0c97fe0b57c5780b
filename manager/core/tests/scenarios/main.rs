//! Tests that run the core on an in-memory cluster. They form one program, so that `world` is compiled once.

mod addresses;
mod chaos;
mod conflicts;
mod explain;
mod properties;
mod schedules;
mod scripts;
mod simulate;
mod world;
