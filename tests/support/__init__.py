"""What all tests share: factories, servers, processes and the suite's runner, with their own tests."""
