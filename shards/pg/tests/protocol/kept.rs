//! Values that are kept once and go by a number, so that states are rows of small numbers.

use std::{hash::Hash, rc::Rc};

use stria_base::FixedMap;

/// Every value once, with a number.
pub struct Kept<T> {
    all: Vec<Rc<T>>,
    numbers: FixedMap<Rc<T>, u32>,
}

impl<T: Eq + Hash> Kept<T> {
    pub fn new() -> Self {
        Self { all: Vec::new(), numbers: FixedMap::default() }
    }

    /// The number of a value, and whether it is new.
    pub fn keep(&mut self, value: T) -> (u32, bool) {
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
