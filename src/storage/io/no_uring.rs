//! Takes the place of the io_uring engine in a portable build, which then behaves as on a kernel
//! without io_uring. Neither type can be created, so no method is ever called.
#![allow(missing_docs, reason = "uring.rs documents these items")]

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::disk::{Operation, Token};
use super::real::Ended;
use crate::storage::error::DiskError;
use crate::sys::wakeup::Event;

pub struct Uring {
    never: Infallible,
    pub event: Arc<Event>,
}

pub struct Direct(Infallible);

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "not available in a portable build")
}

impl Direct {
    pub fn open(_: &Path) -> io::Result<Direct> {
        Err(unsupported())
    }

    pub fn for_reading(&self) -> Option<&File> {
        match self.0 {}
    }

    pub fn has_direct_access(&self) -> bool {
        match self.0 {}
    }

    pub fn describe(&self) -> &'static str {
        match self.0 {}
    }

    pub fn awaited(&self) -> Option<(&Arc<File>, bool)> {
        match self.0 {}
    }
}

impl Uring {
    pub fn new(_: &File) -> io::Result<Uring> {
        Err(unsupported())
    }

    pub fn submit(
        &mut self,
        _: Token,
        _: Operation,
        _: &Path,
        _: &Arc<File>,
        _: Option<&Direct>,
    ) -> Result<(), DiskError> {
        match self.never {}
    }

    pub fn submit_name(&mut self, _: Token, _: &Operation, _: &Path) -> Result<(), DiskError> {
        match self.never {}
    }

    pub fn reap(&mut self, _: &mut Vec<Ended>) -> Result<(), DiskError> {
        match self.never {}
    }

    pub fn wait(&mut self) -> Result<(), DiskError> {
        match self.never {}
    }
}
