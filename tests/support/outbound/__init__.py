"""Support for tests of the outbound proxy and of private CAs."""
