//! Ordered maps and sets whose copies share their structure, for immutable snapshots.
//!
//! A map is a copy-on-write B+ tree. A clone costs one reference count, and a change copies only
//! the shared nodes on the path to its entry. [`SharedMap::changes_since`] skips the subtrees that
//! two maps share, so derived state can follow a snapshot at the cost of what has changed.
//!
//! Invariant: all leaves have the same depth, and no node is empty. No result depends on the shape
//! of a tree, which differs between replicas. A node is freed when it becomes empty and is never
//! merged (Sen and Tarjan, "Deletion without rebalancing in multiway search trees").

mod set;
#[cfg(test)]
mod tests;

use std::{borrow::Borrow, cell::Cell, collections::BTreeSet, fmt, ops::Index, slice, sync::Arc};

pub use self::set::SharedSet;

/// The most entries or children of a node.
const FANOUT: usize = if cfg!(test) { 4 } else { 16 };

thread_local! {
    static ENTRIES_VISITED: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of entries that this thread has written, compared or iterated over, in all
/// maps. Lookups do not count. Tests use it to show that a cost does not grow with the state.
#[must_use]
pub fn entries_visited() -> usize {
    ENTRIES_VISITED.get()
}

fn count_visits(entries: usize) {
    ENTRIES_VISITED.set(ENTRIES_VISITED.get().wrapping_add(entries));
}

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

#[derive(Clone)]
struct Child<K, V> {
    /// Separates this subtree from the preceding one. That of a first child is ignored.
    lower_bound: K,
    node: Arc<Node<K, V>>,
}

/// Returns the position of the last child whose bound satisfies `is_before`, or else 0.
fn child_position<K, V>(children: &[Child<K, V>], is_before: impl Fn(&K) -> bool) -> usize {
    children[1..].partition_point(|child| is_before(&child.lower_bound))
}

fn child_with<K: Borrow<Q>, V, Q: Ord + ?Sized>(children: &[Child<K, V>], key: &Q) -> usize {
    child_position(children, |bound| bound.borrow() <= key)
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|entry| entry.0.borrow().cmp(key))
}

impl<K, V> Node<K, V> {
    fn children(&self) -> &[Child<K, V>] {
        match self {
            Self::Leaf(_) => &[],
            Self::Branch(children) => children,
        }
    }

    fn entries(&self) -> &[(K, V)] {
        match self {
            Self::Leaf(entries) => entries,
            Self::Branch(_) => &[],
        }
    }

    fn width(&self) -> usize {
        self.children().len() + self.entries().len()
    }

    fn height(&self) -> usize {
        self.children().first().map_or(0, |child| child.node.height() + 1)
    }
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn floor(&self, key: &K) -> Option<&(K, V)> {
        match self {
            Self::Leaf(entries) => entries[..entries.partition_point(|entry| entry.0 <= *key)].last(),
            // The entry at a child's bound may have been removed. The preceding child has it then.
            Self::Branch(children) => {
                children[..=child_with(children, key)].iter().rev().find_map(|child| child.node.floor(key))
            }
        }
    }

    /// Inserts an entry. The caller splits this node if it has become too wide.
    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Self::Leaf(entries) => match search(entries, &key) {
                Ok(position) => Some(std::mem::replace(&mut entries[position].1, value)),
                Err(position) => {
                    entries.reserve_exact(1);
                    entries.insert(position, (key, value));
                    None
                }
            },
            Self::Branch(children) => {
                let position = child_with(children, &key);
                let child = Arc::make_mut(&mut children[position].node);
                let replaced = child.insert(key, value);
                if child.width() > FANOUT {
                    let sibling = child.split();
                    children.insert(position + 1, sibling);
                }
                replaced
            }
        }
    }

    /// Moves the upper half into a new node.
    fn split(&mut self) -> Child<K, V> {
        match self {
            Self::Leaf(entries) => {
                let upper = entries.split_off(FANOUT / 2);
                entries.shrink_to_fit();
                Child { lower_bound: upper[0].0.clone(), node: Arc::new(Self::Leaf(upper)) }
            }
            Self::Branch(children) => {
                let upper = children.split_off(FANOUT / 2);
                Child { lower_bound: upper[0].lower_bound.clone(), node: Arc::new(Self::Branch(upper)) }
            }
        }
    }

    /// Removes an entry. The caller removes this node if it has become empty.
    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Leaf(entries) => search(entries, key).ok().map(|position| entries.remove(position).1),
            Self::Branch(children) => {
                let position = child_with(children, key);
                let removed = Arc::make_mut(&mut children[position].node).remove(key);
                if children[position].node.width() == 0 {
                    children.remove(position);
                }
                removed
            }
        }
    }
}

/// An ordered map that is cheap to clone. A change clones up to 16 values, so large ones belong
/// into an [`Arc`].
#[derive(Clone)]
pub struct SharedMap<K, V> {
    root: Option<Arc<Node<K, V>>>,
    len: usize,
}

/// A key whose values differ between two maps.
#[derive(Debug, PartialEq, Eq)]
pub struct EntryChange<'a, K, V> {
    /// The key.
    pub key: &'a K,
    /// The earlier value; `None` if the entry was added.
    pub old: Option<&'a V>,
    /// The later value; `None` if the entry was removed.
    pub new: Option<&'a V>,
}

impl<'a, K, V> EntryChange<'a, K, V> {
    /// Returns the earlier and the later value, as far as they exist.
    pub fn values(&self) -> impl Iterator<Item = &'a V> + use<'a, K, V> {
        self.old.into_iter().chain(self.new)
    }
}

impl<K, V> SharedMap<K, V> {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Leaf(entries) => return Some(&entries[search(entries, key).ok()?].1),
                Node::Branch(children) => node = &children[child_with(children, key)].node,
            }
        }
    }

    /// Whether the map has `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Returns the entries in the order of their keys.
    #[must_use]
    pub fn iter(&self) -> Entries<'_, K, V> {
        self.seek(|_| false)
    }

    /// Returns the entries that follow those whose keys satisfy `is_before`, in logarithmic time.
    /// If the predicate holds for a key, it must hold for all smaller ones.
    pub fn seek(&self, is_before: impl Fn(&K) -> bool) -> Entries<'_, K, V> {
        let mut entries = Entries { branches: Vec::new(), leaf: [].iter() };
        if let Some(root) = &self.root {
            entries.descend(root, &is_before);
        }
        entries
    }

    /// Returns the keys in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Returns the values in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns the entry with the greatest key that is at most `key`.
    pub fn floor(&self, key: &K) -> Option<(&K, &V)> {
        self.root.as_ref()?.floor(key).map(|(key, value)| (key, value))
    }

    /// Returns the value of `key` for a change that other copies of the map do not see.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        count_visits(1);
        let mut node = self.root.as_mut()?;
        loop {
            match Arc::make_mut(node) {
                Node::Leaf(entries) => {
                    let position = search(entries, key).ok()?;
                    return Some(&mut entries[position].1);
                }
                Node::Branch(children) => {
                    let position = child_with(children, key);
                    node = &mut children[position].node;
                }
            }
        }
    }

    /// Sets the value of `key`, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        count_visits(1);
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let replaced = Arc::make_mut(root).insert(key, value);
        if root.width() > FANOUT {
            let upper = Arc::make_mut(root).split();
            let lower = Child { lower_bound: upper.lower_bound.clone(), node: root.clone() };
            *root = Arc::new(Node::Branch(vec![lower, upper]));
        }
        self.len += usize::from(replaced.is_none());
        replaced
    }

    /// Removes `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.get(key)?;
        count_visits(1);
        let mut root = self.root.take()?;
        let removed = Arc::make_mut(&mut root).remove(key);
        while let [only] = root.children() {
            root = only.node.clone();
        }
        self.len -= 1;
        self.root = (self.len > 0).then_some(root);
        removed
    }
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// Returns the entries that differ from those of `before`, in order. If both maps descend from
    /// one, the cost follows the number of changes since then.
    #[must_use]
    pub fn changes_since<'a>(&'a self, before: &'a Self) -> Vec<EntryChange<'a, K, V>> {
        let mut changes = Vec::new();
        if self.root.as_ref().map(Arc::as_ptr) == before.root.as_ref().map(Arc::as_ptr) {
            return changes;
        }
        let leaves = unshared_leaves([before, self].map(|map| Vec::from_iter(map.root.as_deref())));
        let [mut olds, mut news] = leaves.map(|leaves| leaves.into_iter().flat_map(Node::entries).peekable());
        while let Some(key) = olds.peek().into_iter().chain(news.peek()).map(|entry| &entry.0).min() {
            count_visits(1);
            let old = olds.next_if(|entry| entry.0 == *key).map(|entry| &entry.1);
            let new = news.next_if(|entry| entry.0 == *key).map(|entry| &entry.1);
            if old != new {
                changes.push(EntryChange { key, old, new });
            }
        }
        changes
    }
}

/// Descends two trees level by level, and leaves out the nodes that both have.
fn unshared_leaves<K, V>(mut levels: [Vec<&Node<K, V>>; 2]) -> [Vec<&Node<K, V>>; 2] {
    let height_of = |level: &[&Node<K, V>]| level.first().map_or(0, |node| node.height());
    let address = |node: &&Node<K, V>| std::ptr::from_ref::<Node<K, V>>(node);
    for height in (1..=height_of(&levels[0]).max(height_of(&levels[1]))).rev() {
        for level in levels.iter_mut().filter(|level| height_of(level) == height) {
            *level = level.iter().flat_map(|node| node.children()).map(|child| &*child.node).collect();
        }
        let [old, new] = levels.each_ref().map(|level| BTreeSet::from_iter(level.iter().map(address)));
        levels[0].retain(|node| !new.contains(&address(node)));
        levels[1].retain(|node| !old.contains(&address(node)));
    }
    levels
}

/// An iterator over the entries of a [`SharedMap`].
pub struct Entries<'a, K, V> {
    /// The remaining children of each ancestor of the current leaf.
    branches: Vec<slice::Iter<'a, Child<K, V>>>,
    leaf: slice::Iter<'a, (K, V)>,
}

impl<'a, K, V> Entries<'a, K, V> {
    fn descend(&mut self, mut node: &'a Node<K, V>, is_before: &dyn Fn(&K) -> bool) {
        while let Node::Branch(children) = node {
            let position = child_position(children, is_before);
            self.branches.push(children[position + 1..].iter());
            node = &children[position].node;
        }
        let entries = node.entries();
        self.leaf = entries[entries.partition_point(|entry| is_before(&entry.0))..].iter();
    }
}

impl<'a, K, V> Iterator for Entries<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.leaf.next() {
                count_visits(1);
                return Some((key, value));
            }
            match self.branches.last_mut()?.next() {
                Some(child) => self.descend(&child.node, &|_| false),
                None => _ = self.branches.pop(),
            }
        }
    }
}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Entries<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.changes_since(other).is_empty()
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Borrow<Q>, V, Q: Ord + ?Sized> Index<&Q> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}
