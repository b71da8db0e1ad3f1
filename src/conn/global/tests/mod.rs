//! Tests of the whole replicated cell.

mod simulation;
