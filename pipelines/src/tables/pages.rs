//! Copy-on-write arrays: a changed table shares all unchanged pages with the old one.

use std::sync::Arc;

const ROWS_PER_PAGE: usize = 64;

/// An array that is cheap to clone and to change in a few places. A read costs one load more than
/// in a flat array.
#[derive(Debug, Clone)]
pub struct Pages<T> {
    pages: Vec<Arc<[T; ROWS_PER_PAGE]>>,
}

impl<T> Default for Pages<T> {
    fn default() -> Self {
        Self { pages: Vec::new() }
    }
}

impl<T: Clone + Default> Pages<T> {
    /// The row at `index`, if its page was ever written.
    #[inline(always)]
    pub fn row(&self, index: usize) -> Option<&T> {
        Some(&self.pages.get(index / ROWS_PER_PAGE)?[index % ROWS_PER_PAGE])
    }

    /// The row at `index`, or `other` if its page was never written.
    #[inline(always)]
    pub fn row_or<'a>(&'a self, index: usize, other: &'a T) -> &'a T {
        self.pages.get(index / ROWS_PER_PAGE).map_or(other, |page| &page[index % ROWS_PER_PAGE])
    }

    /// The row at `index` for writing; copies its page if another table shares it.
    pub fn row_mut(&mut self, index: usize) -> &mut T {
        let page = index / ROWS_PER_PAGE;
        if self.pages.len() <= page {
            let default_page = Arc::new(std::array::from_fn(|_| T::default()));
            self.pages.resize(page + 1, default_page);
        }
        &mut Arc::make_mut(&mut self.pages[page])[index % ROWS_PER_PAGE]
    }

    /// Every row of every page, default ones too.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.pages.iter().flat_map(|page| page.iter())
    }

    /// The rows of the pages that `other` does not share, with their indices.
    pub(crate) fn unshared<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (usize, &'a T)> {
        let pages = self.pages.iter().enumerate().filter(|(number, page)| {
            other.pages.get(*number).is_none_or(|other| !Arc::ptr_eq(page, other))
        });
        pages.flat_map(|(number, page)| (number * ROWS_PER_PAGE..).zip(page.iter()))
    }

    /// How many pages both tables share.
    pub fn shared_with(&self, other: &Self) -> usize {
        self.pages.iter().zip(&other.pages).filter(|(a, b)| Arc::ptr_eq(a, b)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_copies_only_one_page() {
        let mut old = Pages::default();
        for index in 0..257 {
            *old.row_mut(index) = index;
        }
        let mut new = old.clone();
        *new.row_mut(67) = 1;
        assert_eq!((old.row(67), new.row(67)), (Some(&67), Some(&1)));
        assert_eq!(old.shared_with(&new), 4);
        assert_eq!(new.row(256), Some(&256));
        assert_eq!(new.row(320), None);
        assert_eq!(new.iter().filter(|&&row| row != 0).count(), 256);
    }
}
