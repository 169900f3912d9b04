//! Interns values, so that a model state is a tuple of small integers.

use std::{hash::Hash, rc::Rc};

use stria_base::FixedMap;

/// Assigns an id to each distinct value.
pub struct Interner<T> {
    all: Vec<Rc<T>>,
    numbers: FixedMap<Rc<T>, u32>,
}

impl<T: Eq + Hash> Interner<T> {
    pub fn new() -> Self {
        Self { all: Vec::new(), numbers: FixedMap::default() }
    }

    /// Returns the id of a value, and whether the value is new.
    pub fn intern(&mut self, value: T) -> (u32, bool) {
        if let Some(number) = self.numbers.get(&value) {
            return (*number, false);
        }
        let (number, value) = (self.all.len() as u32, Rc::new(value));
        self.all.push(value.clone());
        self.numbers.insert(value, number);
        (number, true)
    }

    pub fn get(&self, number: u32) -> &Rc<T> {
        &self.all[number as usize]
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }
}
