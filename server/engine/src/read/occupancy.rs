//! A step function over the commit order, in which [`Replay`](super::replay::Replay) counts occupied slots.
//!
//! The value at a point is the sum of the deltas at or after it. The deltas are kept in a treap, because their points
//! are not known in advance: listing the tombstones of a row for each of its columns would cost their product.

/// A position in the commit order.
pub(crate) type Point = u128;

/// A function that is zero at first. Both operations cost O(log) of the number of points.
#[derive(Debug, Default)]
pub(crate) struct Occupancy {
    nodes: Vec<Node>,
    root: Link,
}

/// An index into `nodes`.
type Link = Option<u32>;

const EARLIER: usize = 0;
const LATER: usize = 1;

#[derive(Debug)]
struct Node {
    point: Point,
    delta: i64,
    /// The sum of the deltas in the subtree.
    sum: i64,
    /// The greatest suffix sum of the subtree.
    peak: i64,
    children: [Link; 2],
}

impl Occupancy {
    pub(crate) fn clear(&mut self) {
        self.nodes.clear();
        self.root = None;
    }

    /// Adds `delta` to the values at and before `point`.
    pub(crate) fn add_through(&mut self, point: Point, delta: i64) {
        self.root = Some(self.insert(self.root, point, delta));
    }

    /// The last point with a delta whose value is not negative.
    pub(crate) fn last_non_negative(&self) -> Option<Point> {
        let (mut link, mut value) = (self.root, 0);
        loop {
            let node = &self.nodes[link? as usize];
            let (later_sum, later_peak) = self.totals(node.children[LATER]);
            if value + later_peak >= 0 {
                link = node.children[LATER];
                continue;
            }
            value += later_sum + node.delta;
            if value >= 0 {
                return Some(node.point);
            }
            link = node.children[EARLIER];
        }
    }

    /// Returns the new root of the subtree.
    fn insert(&mut self, link: Link, point: Point, delta: i64) -> u32 {
        let Some(at) = link else {
            self.nodes.push(Node {
                point,
                delta,
                sum: delta,
                peak: delta,
                children: [None; 2],
            });
            return self.nodes.len() as u32 - 1;
        };
        let node = &mut self.nodes[at as usize];
        if node.point == point {
            node.delta += delta;
            return self.update(at);
        }
        let side = if point < node.point { EARLIER } else { LATER };
        let child = node.children[side];
        let child = self.insert(child, point, delta);
        if priority(child) <= priority(at) {
            self.nodes[at as usize].children[side] = Some(child);
            return self.update(at);
        }
        self.nodes[at as usize].children[side] = self.nodes[child as usize].children[1 - side].replace(at);
        self.update(at);
        self.update(child)
    }

    /// Recomputes a node's totals from its children, and returns the node.
    fn update(&mut self, at: u32) -> u32 {
        let children = self.nodes[at as usize].children;
        let [(earlier_sum, earlier_peak), (later_sum, later_peak)] = children.map(|child| self.totals(child));
        let node = &mut self.nodes[at as usize];
        let own = later_sum + node.delta;
        node.sum = own + earlier_sum;
        node.peak = later_peak.max(own).max(own + earlier_peak);
        at
    }

    /// The sum and peak of a subtree.
    fn totals(&self, link: Link) -> (i64, i64) {
        link.map_or((0, i64::MIN / 2), |at| {
            (self.nodes[at as usize].sum, self.nodes[at as usize].peak)
        })
    }
}

/// A pseudo-random priority: the finaliser of SplitMix64.
fn priority(at: u32) -> u64 {
    let bits = (u64::from(at) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    fn depth(occupancy: &Occupancy, link: Link) -> usize {
        link.map_or(0, |at| {
            let [earlier, later] = occupancy.nodes[at as usize].children;
            1 + depth(occupancy, earlier).max(depth(occupancy, later))
        })
    }

    /// The cells of a column usually arrive in descending commit order.
    #[test]
    fn sorted_points_keep_the_tree_shallow() {
        let mut occupancy = Occupancy::default();
        (0..50_000).rev().for_each(|point| occupancy.add_through(point, 1));
        occupancy.add_through(Point::MAX, -100);
        assert_eq!(occupancy.last_non_negative(), Some(49_900));
        assert!(depth(&occupancy, occupancy.root) < 64);
    }
}
