//! The dependency graph, and the search for its cycles.
//!
//! The first vertices are the transactions. The others are *junctions*, which connect many
//! transactions to many others with a linear number of edges, and do not appear in a cycle's
//! description.

use std::collections::VecDeque;

use super::transactions::{Name, Transaction};
use crate::check::fixed_map::FixedMap;

/// Number of transactions of a component from which a shortest cycle is sought.
const STARTS_MAX: usize = 16;

/// A reason why one transaction precedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dependency {
    /// The second appended to the key after the first.
    WriteWrite(Name),
    /// The second read the first's append.
    WriteRead(Name),
    /// The first read the key without the second's append.
    ReadWrite(Name),
    /// The first was acknowledged before the second was invoked.
    RealTime,
}

/// Transactions, each with the reason why it precedes the next, or the last the first.
pub(super) type Cycle = Vec<(usize, Dependency)>;

pub(super) struct Graph {
    transactions: usize,
    edges: Vec<Vec<(usize, Dependency)>>,
}

impl Graph {
    pub(super) fn new(transactions: usize) -> Self {
        Self {
            transactions,
            edges: vec![Vec::new(); transactions],
        }
    }

    pub(super) fn add_junction(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    /// Adds an edge, unless it is a loop.
    pub(super) fn add(&mut self, from: usize, to: usize, dependency: Dependency) {
        if from != to {
            self.edges[from].push((to, dependency));
        }
    }

    /// Adds the real-time order, as a chain with one junction for each acknowledgment.
    pub(super) fn add_real_time(&mut self, all: &[Transaction]) {
        let acknowledged = |(index, t): (usize, &Transaction)| Some((t.acknowledged()?, index));
        let mut ends: Vec<_> = all.iter().enumerate().filter_map(acknowledged).collect();
        ends.sort_unstable();
        let (mut ends, mut latest) = (ends.into_iter().peekable(), None);
        for (index, transaction) in all.iter().enumerate() {
            while let Some((_, ended)) = ends.next_if(|(end, _)| *end < transaction.call) {
                let junction = self.add_junction();
                self.add(ended, junction, Dependency::RealTime);
                if let Some(previous) = latest.replace(junction) {
                    self.add(previous, junction, Dependency::RealTime);
                }
            }
            if let Some(junction) = latest {
                self.add(junction, index, Dependency::RealTime);
            }
        }
    }

    /// Returns a short cycle of each strongly connected component that has no reported
    /// transaction, and marks its transactions as reported.
    pub(super) fn cycles(&self, is_reported: &mut [bool]) -> Vec<Cycle> {
        let component = self.components();
        let mut transactions: Vec<usize> = (0..self.transactions).collect();
        transactions.sort_by_key(|index| component[*index]);
        let mut cycles = Vec::new();
        for members in transactions.chunk_by(|a, b| component[*a] == component[*b]) {
            if members.len() < 2 || members.iter().any(|member| is_reported[*member]) {
                continue;
            }
            for member in members {
                is_reported[*member] = true;
            }
            let starts = members.iter().step_by(members.len().div_ceil(STARTS_MAX));
            let found = starts.filter_map(|start| self.shortest_cycle(*start, &component));
            cycles.extend(found.min_by_key(Vec::len));
        }
        cycles
    }

    /// Returns the strongly connected component of each vertex, by Tarjan's algorithm. It does not
    /// recurse, because a path can be as long as the history.
    fn components(&self) -> Vec<usize> {
        const NONE: usize = usize::MAX;
        let size = self.edges.len();
        let (mut number, mut low) = (vec![NONE; size], vec![NONE; size]);
        let mut component = vec![NONE; size];
        let (mut unassigned, mut path, mut visited) = (Vec::new(), Vec::new(), 0);
        for root in 0..size {
            if number[root] == NONE {
                path.push((root, 0));
            }
            while let Some((vertex, edge)) = path.pop() {
                if edge == 0 {
                    (number[vertex], low[vertex]) = (visited, visited);
                    visited += 1;
                    unassigned.push(vertex);
                }
                if let Some(&(next, _)) = self.edges[vertex].get(edge) {
                    path.push((vertex, edge + 1));
                    if number[next] == NONE {
                        path.push((next, 0));
                    } else if component[next] == NONE {
                        low[vertex] = low[vertex].min(number[next]);
                    }
                } else if low[vertex] == number[vertex] {
                    while let Some(member) = unassigned.pop() {
                        component[member] = number[vertex];
                        if member == vertex {
                            break;
                        }
                    }
                } else if let Some(&(parent, _)) = path.last() {
                    low[parent] = low[parent].min(low[vertex]);
                }
            }
        }
        component
    }

    /// Returns a cycle through `start` with the fewest transactions, by breadth-first search.
    fn shortest_cycle(&self, start: usize, component: &[usize]) -> Option<Cycle> {
        let mut reached_by: FixedMap<usize, (usize, Dependency)> = FixedMap::default();
        let mut queue = VecDeque::from([start]);
        while !reached_by.contains_key(&start) {
            let vertex = queue.pop_front()?;
            for &(next, dependency) in &self.edges[vertex] {
                if component[next] != component[start] || reached_by.contains_key(&next) {
                    continue;
                }
                reached_by.insert(next, (vertex, dependency));
                // A junction adds nothing to the length.
                if next < self.transactions {
                    queue.push_back(next);
                } else {
                    queue.push_front(next);
                }
            }
        }
        let (mut cycle, mut vertex) = (Vec::new(), start);
        loop {
            let (previous, dependency) = reached_by[&vertex];
            if previous < self.transactions {
                cycle.push((previous, dependency));
            }
            if previous == start {
                cycle.reverse();
                return Some(cycle);
            }
            vertex = previous;
        }
    }
}
