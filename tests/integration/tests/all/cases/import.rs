//! Import stores or reports every reading of files as instruments and other stores write them.
