//! Has no code: its manifest unifies the features of shared dependencies. See the README.
#![forbid(unsafe_code)]
