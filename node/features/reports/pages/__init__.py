"""The console pages that span several features."""
