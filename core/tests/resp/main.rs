//! Tests of the RESP codec.

mod differential;
mod stream;
mod tree;
mod vectors;
