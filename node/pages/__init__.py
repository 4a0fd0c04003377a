"""The console pages that span several features, and the console that has all pages."""
